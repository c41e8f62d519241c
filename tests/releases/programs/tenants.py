"""
The attempts of jobs with the digests of their arguments on a `store`: `write` stores them, `read` goes on.

Since 2.4.0.
"""

import enum
import time
from uuid import UUID

from common import outcome, recipes
from records import _client
from stored import _clock_moved


class Plan(enum.Enum):
    FREE = "free"
    PAID = "paid"


#: The arguments of the call that has run, and those of another tenant, by path.
CALLS = {
    "/tenants/text": (("Zoë", 7), ("acme", 7)),
    "/tenants/number": (("acme", 7), ("acme", 8)),
    "/tenants/uuid": ((UUID(int=1), None), (UUID(int=2), None)),
    "/tenants/enum": ((Plan.PAID, True), (Plan.FREE, True)),
}


def write(store):
    for path, (first_arguments, _) in CALLS.items():
        assert _bill(store, path, first_arguments) == "ran"


def read(store, written_at):
    """Call each job again as if it had just run: for the same tenant, and for another one."""
    with _clock_moved(written_at - time.time()):
        return {
            path: [_result(store, path, arguments) for arguments in calls] for path, calls in CALLS.items()
        }


def _result(store, path, arguments):
    """Return "ran", "skipped", or the name of the error."""
    return (outcome(_bill, store, path, arguments) or "skipped").partition(":")[0]


def _bill(store, path, arguments):
    @recipes.once(path, slot="day", client=_client(store))
    def bill(tenant, account):
        return "ran"

    return bill(*arguments)
