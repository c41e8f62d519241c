"""What users compare a grant's status and the reason of a loss with."""

from zkcoord._core.status import LossReason, Status


def test_words_that_users_compare_with():
    assert ["HELD", "UNCERTAIN", "LOST", "RELEASED"] == [str(value) for value in Status]
    reasons = ["expired", "deadline", "deleted", "revoked", "max_hold", "max_check_interval", "closed"]
    assert reasons == [str(reason) for reason in LossReason]
