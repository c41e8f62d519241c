"""
Checks of a recorded history of an exclusive lock. Each takes events and returns violations.

* `exclusion`: the grants of two clients never overlap, each counted up to its local deadline
* `one_holder`: once a second client has seen itself holding the lock, the first one no longer does
* `token_order`: later grants have larger tokens
* `progress`: after a fault, some client gets the lock in time
* `completion`: every call has ended

`assert_sound` fails if nothing was granted, since such a history proves nothing.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from zkcoord.testing.history import Event, Kind

_INFINITE = float("inf")


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken guarantee: the check that found it, the lock's path, and what happened."""

    check: str
    path: str
    text: str

    def __str__(self) -> str:
        return f"{self.check} of {self.path}: {self.text}"


@dataclass(slots=True)
class Claim:
    """
    The time for which a client believed that it held a lock, with all re-entries.

    Attributes:
        began: when the acquire returned.
        until: the latest local deadline that was recorded; infinite for a lock without one.
        ended: when the client released the lock or found it lost; infinite if neither happened.
    """

    client: str
    path: str
    token: int | None
    began: float
    until: float
    ended: float = _INFINITE
    grants: int = 1

    @property
    def end(self) -> float:
        """When the client stopped believing that it held the lock."""
        return min(self.until, self.ended)

    def __str__(self) -> str:
        return f"{self.client} (token {self.token}) from {self.began:.4f} to {self.end:.4f}"


def claims(events: Iterable[Event]) -> list[Claim]:
    """Return the claims of a history, in the order in which their acquires returned."""
    found: list[Claim] = []
    open_claims: dict[tuple[str, str, int | None], Claim] = {}
    for event in _sorted(events):
        key = (event.path, event.client, event.token)
        claim = open_claims.get(key)
        if event.kind is Kind.OK and event.call == "acquire":
            until = _INFINITE if event.until is None else event.until
            if claim is not None:
                claim.grants += 1
                claim.until = max(claim.until, until)
            else:
                claim = Claim(event.client, event.path, event.token, event.at, until)
                open_claims[key] = claim
                found.append(claim)
        elif claim is None:
            continue
        elif event.kind is Kind.HELD and event.until is not None:
            claim.until = max(claim.until, event.until)
        elif event.kind is Kind.LOST or (event.kind is Kind.INVOKE and event.call == "release"):
            claim.grants -= 1
            if event.kind is Kind.LOST or not claim.grants:
                claim.ended = event.at
                del open_claims[key]
    return found


def exclusion(events: Iterable[Event]) -> list[Violation]:
    """Return overlapping claims of two clients to one path."""
    broken = []
    for path, group in _by_path(claims(events)).items():
        longest: Claim | None = None
        for claim in group:
            if longest is not None and claim.client != longest.client:
                over_s = min(longest.end, claim.end) - claim.began
                if over_s > 0:
                    broken.append(Violation("exclusion", path, f"{longest} and {claim}: {over_s:.4f} s"))
            if longest is None or claim.end > longest.end:
                longest = claim
    return broken


def one_holder(events: Iterable[Event]) -> list[Violation]:
    """Return the events in which a client still sees itself holding after another client has."""
    broken = []
    for path, looks in _by_path(_looks(events)).items():
        overtaken: dict[tuple[str, int | None], Event] = {}
        last: Event | None = None
        for look in looks:
            me = (look.client, look.token)
            if look.kind is Kind.OK and look.token is None:
                overtaken.pop(me, None)  # a new grant: without tokens, all of a client's look the same
            if me in overtaken:
                broken.append(Violation("one holder", path, f"{look}, after {overtaken[me]}"))
            if last is not None and (last.client, last.token) != me:
                overtaken[(last.client, last.token)] = look
            last = look
    return broken


def token_order(events: Iterable[Event]) -> list[Violation]:
    """Return grants whose token is not larger than all earlier ones. Re-entries may repeat their client's token."""
    broken = []
    for path, granted in _by_path(look for look in _looks(events) if look.kind is Kind.OK).items():
        highest: Event | None = None
        for grant in granted:
            if grant.token is None:
                broken.append(Violation("token order", path, f"{grant}: no token"))
                continue
            if highest is not None and highest.token is not None:
                is_shared = grant.token == highest.token and grant.client == highest.client
                if grant.token <= highest.token and not is_shared:
                    broken.append(Violation("token order", path, f"{grant}, after {highest}"))
                    continue
            highest = grant
    return broken


def progress(events: Iterable[Event], after: float, within_s: float) -> list[Violation]:
    """Return paths that clients tried to acquire, but that were not granted in the `within_s` seconds after `after`."""
    acquires = [event for event in _sorted(events) if event.call == "acquire"]
    served = {
        event.path for event in acquires if event.kind is Kind.OK and after < event.at <= after + within_s
    }
    return [
        Violation("progress", path, f"no grant between {after:.4f} and {after + within_s:.4f}")
        for path in sorted({event.path for event in acquires} - served)
    ]


def completion(events: Iterable[Event], dead: Iterable[str] = ()) -> list[Violation]:
    """Return calls that never ended, except those of the clients in `dead`, which were killed."""
    running: dict[tuple[str, str, str], Event] = {}
    for event in _sorted(events):
        key = (event.client, event.call, event.path)
        if event.kind is Kind.INVOKE:
            running[key] = event
        elif event.kind in (Kind.OK, Kind.FAIL, Kind.UNKNOWN):
            running.pop(key, None)
    gone = set(dead)
    return [
        Violation("completion", event.path, f"{event} never ended")
        for event in running.values()
        if event.client not in gone
    ]


def assert_sound(events: Iterable[Event]) -> None:
    """
    Check `exclusion`, `one_holder` and `token_order`.

    Raises:
        AssertionError: a check failed, or the history contains no grant.
    """
    known = _sorted(events)
    if not claims(known):
        raise AssertionError("no lock was granted in this history, so there is nothing to check")
    broken = [*exclusion(known), *one_holder(known), *token_order(known)]
    if broken:
        raise AssertionError("the history breaks the lock's guarantees:\n" + "\n".join(map(str, broken)))


def _sorted(events: Iterable[Event]) -> Sequence[Event]:
    return sorted(events, key=lambda event: event.at)


def _looks(events: Iterable[Event]) -> list[Event]:
    """Return the events at which a client surely held a lock, in order; the return of an acquire is one."""
    return [
        event
        for event in _sorted(events)
        if (event.kind is Kind.OK and event.call == "acquire") or event.kind is Kind.HELD
        if event.until is None or event.until > event.at
    ]


def _by_path[Item: (Claim, Event)](items: Iterable[Item]) -> dict[str, list[Item]]:
    groups: dict[str, list[Item]] = defaultdict(list)
    for item in items:
        groups[item.path].append(item)
    return groups
