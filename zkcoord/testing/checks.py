"""
Checks of a recorded history of an exclusive lock. Each takes events and returns violations.

An event records that a client has started or ended a call, or has found its grant held or lost. A *grant* is the result
of an acquire. Its *token* is a fencing token, and its *local deadline* is the time up to which the client is sure that
no other client gets the lock.

* `exclusion`: the grants of two clients never overlap, each counted up to its local deadline
* `one_holder`: once a second holder (a client and its token) has seen itself holding the lock, the first no longer does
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
    grants: int = 1  # its acquires that were not released yet

    @property
    def end(self) -> float:
        """When the client stopped believing that it held the lock."""
        return min(self.until, self.ended)

    def __str__(self) -> str:
        return f"{self.client} (token {self.token}) from {self.began:.4f} to {self.end:.4f}"


def claims(events: Iterable[Event]) -> list[Claim]:
    """Return the claims of a history, in the order in which their acquires returned."""
    all_claims: list[Claim] = []
    open_claims: dict[tuple[str, str, int | None], Claim] = {}
    for event in _sorted(events):
        key = (event.path, event.client, event.token)
        claim = open_claims.get(key)
        # The `kind` of an event is INVOKE when a call starts, and OK, FAIL or UNKNOWN when it ends. It is HELD or LOST
        # when a client has looked at its grant. `until` is the local deadline at that time.
        if event.kind is Kind.OK and event.call == "acquire":
            until = _INFINITE if event.until is None else event.until
            if claim is not None:
                claim.grants += 1
                claim.until = max(claim.until, until)
            else:
                claim = Claim(event.client, event.path, event.token, event.at, until)
                open_claims[key] = claim
                all_claims.append(claim)
        elif claim is None:
            continue
        elif event.kind is Kind.HELD and event.until is not None:
            claim.until = max(claim.until, event.until)
        # A claim ends as soon as its last release starts, since another client may get the lock before that returns.
        elif event.kind is Kind.LOST or (event.kind is Kind.INVOKE and event.call == "release"):
            claim.grants -= 1
            if event.kind is Kind.LOST or not claim.grants:
                claim.ended = event.at
                del open_claims[key]
    return all_claims


def exclusion(events: Iterable[Event]) -> list[Violation]:
    """Return overlapping claims of two clients to one path."""
    violations = []
    for path, group in _by_path(claims(events)).items():
        # The claims are in the order in which they began, so compare each with the earlier claim that ends last.
        last_to_end: Claim | None = None
        for claim in group:
            if last_to_end is not None and claim.client != last_to_end.client:
                overlap_s = min(last_to_end.end, claim.end) - claim.began
                if overlap_s > 0:
                    violations.append(
                        Violation("exclusion", path, f"{last_to_end} and {claim}: {overlap_s:.4f} s")
                    )
            if last_to_end is None or claim.end > last_to_end.end:
                last_to_end = claim
    return violations


def one_holder(events: Iterable[Event]) -> list[Violation]:
    """
    Return the events in which a holder still sees itself holding after a later holder has.

    A holder is a client with one token, so the later one may be the same client with another token.
    """
    violations = []
    for path, held_events in _by_path(_held_events(events)).items():
        # For each earlier holder (client and token), the event in which another holder was seen after it.
        overtaken: dict[tuple[str, int | None], Event] = {}
        previous: Event | None = None
        for event in held_events:
            holder = (event.client, event.token)
            if event.kind is Kind.OK and event.token is None:
                # A new grant: without tokens, all grants of a client look the same.
                overtaken.pop(holder, None)
            if holder in overtaken:
                violations.append(Violation("one holder", path, f"{event}, after {overtaken[holder]}"))
            if previous is not None and (previous.client, previous.token) != holder:
                overtaken[(previous.client, previous.token)] = event
            previous = event
    return violations


def token_order(events: Iterable[Event]) -> list[Violation]:
    """Return grants whose token is not larger than all earlier ones. Re-entries may repeat their client's token."""
    violations = []
    for path, granted in _by_path(event for event in _held_events(events) if event.kind is Kind.OK).items():
        highest: Event | None = None
        for grant in granted:
            if grant.token is None:
                violations.append(Violation("token order", path, f"{grant}: no token"))
                continue
            if highest is not None and highest.token is not None:
                is_reentry = grant.token == highest.token and grant.client == highest.client
                if grant.token <= highest.token and not is_reentry:
                    violations.append(Violation("token order", path, f"{grant}, after {highest}"))
                    continue
            highest = grant
    return violations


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
        # UNKNOWN is a failure that may have taken effect. The call has ended all the same.
        elif event.kind in (Kind.OK, Kind.FAIL, Kind.UNKNOWN):
            running.pop(key, None)
    dead_clients = set(dead)
    return [
        Violation("completion", event.path, f"{event} never ended")
        for event in running.values()
        if event.client not in dead_clients
    ]


def assert_sound(events: Iterable[Event]) -> None:
    """
    Check `exclusion`, `one_holder` and `token_order`.

    Raises:
        AssertionError: a check failed, or the history contains no grant.
    """
    sorted_events = _sorted(events)
    if not claims(sorted_events):
        raise AssertionError("no lock was granted in this history, so there is nothing to check")
    violations = [*exclusion(sorted_events), *one_holder(sorted_events), *token_order(sorted_events)]
    if violations:
        raise AssertionError("the history breaks the lock's guarantees:\n" + "\n".join(map(str, violations)))


def _sorted(events: Iterable[Event]) -> Sequence[Event]:
    return sorted(events, key=lambda event: event.at)


def _held_events(events: Iterable[Event]) -> list[Event]:
    """Return the events at which a client surely held a lock, in order; the return of an acquire is one."""
    return [
        event
        for event in _sorted(events)
        if (event.kind is Kind.OK and event.call == "acquire") or event.kind is Kind.HELD
        # After its local deadline, a client cannot be sure.
        if event.until is None or event.until > event.at
    ]


def _by_path[Item: (Claim, Event)](items: Iterable[Item]) -> dict[str, list[Item]]:
    """Group claims or events by their lock's path, and keep their order."""
    groups: dict[str, list[Item]] = defaultdict(list)
    for item in items:
        groups[item.path].append(item)
    return groups
