"""`Finding`: one result of ``zkcoord doctor``. The package of each store has its checks."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Finding:
    """
    One result of a check of a server.

    Attributes:
        level: how serious it is: "ok", "note", "warning" or "fault".
        check: the name of the check, such as "writes".
        text: what was found, in a sentence for the user.
        where: the host and port of a cluster's node that the finding is about; else "-".
    """

    level: str
    check: str
    text: str
    where: str = "-"
