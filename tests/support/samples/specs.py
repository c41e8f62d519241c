"""Arguments and stand-ins for the specifications of locks."""

from types import SimpleNamespace

ARGUMENTS = {
    "timeout": None,
    "reentrant": True,
    "owner": None,
    "label": None,
    "dialect": "curator",
    "acl": None,
}


class Ended:
    """What `error_for` reads of an acquire."""

    position = first_position = 3
    blocker = "host h"
    cause = "/a is held by h"
    was_delayed_locally = False
    session = SimpleNamespace(session_deadline=SimpleNamespace(unproven_s=0.0))
    paired_hold = SimpleNamespace(token=5, loss=lambda: None)

    def __init__(self, spec, is_try=False, has_waited=False):
        self.spec, self.is_try, self.has_waited = spec, is_try, has_waited
