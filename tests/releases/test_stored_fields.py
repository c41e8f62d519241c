"""Records of jobs store these fields under their Python names. After a rename, old records would get its default."""

import dataclasses

import pytest

from zkcoord.recipes._jobs import disputes, pauses, slots

#: A stored name may go only with a migration.
STORED_FIELDS = {
    disputes.Dispute: "holder beat_at beat_s rival rival_at rival_beat_s",
    pauses.Pause: "since until by reason",
    slots.SchedulePlan: "slot due asked next_at overdue_at zone offset_s",
    slots.JobAttempt: "slot due asked number state host began took error late retry_at arguments_digest",
}


@pytest.mark.parametrize("stored_class", STORED_FIELDS)
def test_fields_keep_their_stored_names(stored_class):
    names = {field.name for field in dataclasses.fields(stored_class)}

    assert set(STORED_FIELDS[stored_class].split()) == names
