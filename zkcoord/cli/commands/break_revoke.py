"""
`zkcoord break` takes a lock away from its holder, and `zkcoord revoke` requests that the holder release it.

A *member* is a holder or waiter in a lock's queue, and its *client* is the process's connection to the store. The
operator names a holder by its fencing *token*, a number that is larger for each new holder. On Redis and SQL, a holder
has a *lease*: the time for which the store keeps its lock without a renewal. Only ZooKeeper can pass on a request, and
a holder *listens* if it has said that it reacts to one. `zkcoord top` also uses `holder_state_lines`.

A *reservation* is held by stored names instead of processes. A holder's *note* is a text that it has published for
operators. The *history* is a list on ZooKeeper of the locks that were broken, revoked or lost. `admin` is the command's
access to the store, and `coordinator` its connection to ZooKeeper.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from datetime import datetime
from functools import partial

import click

from zkcoord._lock.members import Client, LeaseClient, Member
from zkcoord._lock.spec import optional_text
from zkcoord._runtime import clock
from zkcoord._stores.zookeeper.locks import operators
from zkcoord.cli.common import exit_codes, render, reservations, views
from zkcoord.cli.common.admin import BaseAdmin, open_zk_admin
from zkcoord.cli.common.columns import Column, ColumnKind, ColumnPriority
from zkcoord.cli.common.confirm import confirm
from zkcoord.cli.common.open_admin import open_for_action
from zkcoord.cli.common.options import CliSettings, common_options, duration, path_argument
from zkcoord.cli.common.stderr import say
from zkcoord.cli.common.views import (
    Json,
    Summary,
    View,
    ViewRow,
    is_unresponsive,
    member_in_sentence,
    next_command_hint,
    path_text,
)
from zkcoord.errors import ZkCoordError
from zkcoord.znodes import Deadline


@click.command("break")
@path_argument
@click.option(
    "--token", type=int, required=True, metavar="T", help="The holder's token, as `holders PATH` shows it."
)
@click.option("--reason", metavar="TEXT", help="Why, for `zkcoord history`.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
@common_options
@click.pass_obj
def break_(settings: CliSettings, path: str, token: int, reason: str | None, yes: bool) -> int:
    """
    Take the lock at PATH away from the holder with token T.

    \b
      zkcoord holders /locks/orders
      zkcoord break /locks/orders --token 4711

    On ZooKeeper, the next waiter gets the lock immediately, and a zkcoord holder is notified a round trip later. On
    Redis and SQL, the next waiter gets it when the lease expires, and the holder is notified at its next renewal.

    The old holder is not stopped. With kazoo and Curator, it may never be notified, and keeps running at the same time
    as the new holder. So ask it for the lock first (`zkcoord revoke`), or stop its process. Data is safe only if each
    write checks the fencing token. If the holder has an open database transaction, stop its process: a break frees none
    of its rows, and the next holder would wait for them.

    You see whether the holder is alive and who the next waiter is before you confirm. If the holder is cut off, you can
    also wait: it loses the lock when its session ends.

    If the holder has changed, nothing is done and the exit code is 1. If a lock spans several paths, only this path is
    broken.
    """
    reason = optional_text("reason", reason)
    with open_for_action(settings) as admin:
        queue, holders = _find_holders_or_exit(admin, path, token)
        if not yes:
            _confirm_break(
                settings, admin, queue, holders, f"Break {describe_holder(holders[0], clock.utc())}?"
            )
        if not admin.break_or_revoke("break", holders[0], reason):
            say("the holder has released the lock in the meantime")
            return exit_codes.FAILED
    render.show(outcomes_view([(holders[0], "broken")], path, clock.utc()), settings.output)
    # `lease_store_name` is empty on ZooKeeper.
    if admin.lease_store_name:
        say("the lock is free when its lease ends" + ("; to keep --reason needs ZooKeeper" if reason else ""))
    return exit_codes.OK


@click.command()
@path_argument
@click.option(
    "--token", type=int, metavar="T", help="Only the holder with this token.  [default: all holders]"
)
@click.option(
    "--wait",
    type=duration,
    default="0",
    metavar="TIME",
    help="Wait at most this long for the holders to release it.  [default: 0]",
)
@click.option(
    "--then-break",
    is_flag=True,
    help="After --wait, break the lock if it is still held; see `zkcoord break -h`.",
)
@click.option("--reason", metavar="TEXT", help="Why, for the holder's log and `zkcoord history`.")
@click.option("--yes", "-y", is_flag=True, help="With --then-break: do not ask for confirmation.")
@common_options
@click.pass_obj
def revoke(
    settings: CliSettings,
    path: str,
    token: int | None,
    wait: float,
    then_break: bool,
    reason: str | None,
    yes: bool,
) -> int:
    """
    Ask the holders of the lock at PATH to release it.

    \b
      zkcoord revoke /locks/orders --wait 30
      zkcoord revoke /locks/orders --wait 30 --then-break --yes

    The request reaches commands under `zkcoord run`, leaders and shards in `run`, programs that use `grant.on_revoke`,
    functions under `@once` that are coroutines or take `grant=`, and Curator's revocable locks. Others ignore it.
    With --then-break, they lose the lock after --wait, but may run on for a moment, or longer if their library does not
    notify them.

    \b
    Exit code:
      0    the holders were asked (without --wait), or have lost the lock
      1    the lock was free
      124  the lock was still held after --wait
    """
    reason = optional_text("reason", reason)
    with open_zk_admin(settings) as admin:
        # Cancel the message that the command is still waiting, and give the reads the whole of ``--timeout``.
        admin.before_output()
        admin.reset_deadline()
        coordinator = admin.coordinator
        queue, holders = _find_holders_or_exit(admin, path, token)
        if then_break and not yes:
            holders_text = ", ".join(describe_holder(holder, clock.utc()) for holder in holders)
            _confirm_break(
                settings, admin, queue, holders, f"Ask, and after {wait:g} s break, {holders_text}?"
            )

        def act_on_holder(action: Callable[..., bool], holder: Member, all_targets: list[Member]) -> bool:
            """
            Revoke or break one of `all_targets`; return False if that holder is already gone.

            The history records who has taken the lock over. For a lock that several holders share, it searches for that
            successor only after the last target: until then the others still hold, and each search would list the whole
            queue.
            """
            return action(coordinator, holder, settings.timeout, reason, is_last=holder is all_targets[-1])

        # First ask all holders, so that they share one ``--wait``. Then wait, and last break those that remain.
        requested_holders = [
            holder for holder in holders if act_on_holder(operators.request_release, holder, holders)
        ]
        deadline = Deadline(wait)
        # Without ``--wait``, `wait_gone` returns False at once, so all requested holders remain.
        remaining_holders = [
            holder for holder in requested_holders if not operators.wait_gone(coordinator, holder, deadline)
        ]
        has_timed_out = wait and not then_break and remaining_holders
        if has_timed_out:
            # `wait_gone` also returns False during an outage, when nobody knows who holds the lock. `error_for` returns
            # the error that it is given only if a server answers, and otherwise an error that explains the outage. So
            # `still_held` is only a marker.
            still_held = ZkCoordError()
            error = coordinator.error_for(still_held)
            if error is not still_held:
                raise error
        outcomes = []
        remaining_set = set(remaining_holders)
        for holder in holders:
            if holder not in remaining_set:
                outcome = "given back"
            elif then_break:
                was_held = act_on_holder(operators.break_member, holder, remaining_holders)
                outcome = "broken" if was_held else "given back"
            elif wait:
                outcome = "still holds"
            else:
                outcome = "asked"
            outcomes.append((holder, outcome))
        # A background thread writes the history, and closing the connection waits only briefly for that thread.
        coordinator.notes.flush(settings.timeout)
    view = outcomes_view(outcomes, path, clock.utc())
    if has_timed_out:
        view = replace(
            view, summary=_still_held_summary(remaining_holders, wait).with_reminder(settings.hosts_reminder)
        )
    render.show(view, settings.output)
    return exit_codes.WAIT_ENDED if has_timed_out else exit_codes.OK


def _find_holders_or_exit(
    admin: BaseAdmin, path: str, token: int | None
) -> tuple[tuple[Member, ...], list[Member]]:
    """
    Return the lock's queue and its holders; with a token, only the holder that has this token.

    Prints the reason and exits the command if there is no such holder, or if this kind of lock cannot be broken or
    revoked.
    """
    # For the path of a job (scheduled work that only one host does), these are the members of the job's lock.
    _, queue = admin.lock_at(path)
    holders = [member for member in queue if member.holds]
    matching_holders = [holder for holder in holders if token in (None, holder.token)]
    if reservations.is_reservation(queue):
        say(
            f"{path_text(path)} is a reservation, not a lock: {reservations.break_alternative_hint(queue, token)}"
        )
    elif any(admin.is_held_without_queue(holder, path) for holder in holders):
        # The lock is a single ephemeral znode, or a semaphore of another library.
        say(
            f"{path_text(path)} is held, but this kind of lock cannot be broken or revoked; `zkcoord holders` shows"
            " the holder"
        )
    elif matching_holders:
        return queue, matching_holders
    else:
        say(_no_such_holder_text(path, token, holders))
    raise click.exceptions.Exit(exit_codes.FAILED)


def _no_such_holder_text(path: str, token: int | None, holders: list[Member]) -> str:
    """Return the message for a lock that is free, or whose `holders` all have other tokens."""
    if not holders:
        return f"nobody holds {path_text(path)}; {next_command_hint(path)}"
    return f"no holder of {path_text(path)} has token {token}; now it is {describe_holder(holders[0], clock.utc())}"


def _confirm_break(
    settings: CliSettings, admin: BaseAdmin, queue: tuple[Member, ...], holders: list[Member], question: str
) -> None:
    """Show whether the holders are alive and who the next waiter is, then ask `question`. On a no, exit the command."""
    # Ask the servers which clients are alive, with the whole of ``--timeout``. `with_client_states` then returns
    # members with their `client`, `note` and `listens` filled in.
    admin.reset_deadline()
    admin.load_connections()
    waiter = next(
        (member for member in admin.connections.with_client_states(queue) if not member.holds), None
    )
    revoke_command_for = partial(views.command_for, "revoke")
    state_lines = holder_state_lines(
        admin.connections.with_client_states(holders), waiter, revoke_command_for, settings.hosts_reminder
    )
    # The hint says why the state of some clients may be unknown; it is None if no cause is known.
    for line in (*state_lines, admin.connections.hint()):
        if line:
            click.echo(line, err=True)
    if not confirm(question):
        raise click.exceptions.Exit(exit_codes.FAILED)


# --- texts for the operator

#: Descriptions of the states of a client, for an operator who is about to break its lock.
_STATE_DESCRIPTIONS: dict[str, Callable[[Client], str]] = {
    "alive": lambda client: f"alive: its server heard from it {client.silent_s:.0f} s ago",
    "frozen": lambda client: (
        f"frozen: connected, but silent for {client.silent_s:.0f} s; its session ends after {client.timeout_s:g} s"
    ),
    "cut off": lambda client: "cut off: it has no connection, and loses the lock when its session ends",
    "unknown": lambda client: "in an unknown state: no server says whether it is alive",
}


def describe_holder(holder: Member, now: datetime) -> str:
    """Return a phrase with the holder, its host, and how long it has held which lock."""
    return (
        f"{member_in_sentence(holder)}, which has held {path_text(holder.path)}"
        f" for {views.held_text(holder, now)} (token {holder.token})"
    )


def holder_state_lines(
    holders: Iterable[Member],
    waiter: Member | None,
    revoke_action_for: Callable[[Member], str],
    reminder: str = "",
) -> Iterator[str]:
    """
    Yield lines that help an operator decide whether to break a lock.

    Args:
        holders: the holders, with the states of their clients filled in.
        waiter: the next waiter, with the state of its client; None if nobody waits.
        revoke_action_for: returns the command or keystroke with which the operator requests the lock from a holder.
        reminder: text that precedes that command, such as ", with the same --hosts".
    """
    for holder in holders:
        # An empty `Client` has the state "unknown".
        client = holder.client or Client()
        name = views.holder_text(holder)
        if isinstance(client, LeaseClient):
            yield f"{name} {_lease_text(client)}"
        elif holder.token and not holder.session:
            # The session is 0 for a persistent znode.
            yield f"{name} has no session: its znode stays until it is deleted"
        else:
            yield f"{name} is {_STATE_DESCRIPTIONS[client.state](client)}"
        if holder.note:
            yield f"its last note: {holder.note}"
        if holder.listens:
            yield f"it reacts to requests for the lock{reminder}: {revoke_action_for(holder)}"
    waiter_state = (
        f", which is {waiter.client.state}" if waiter and waiter.client and is_unresponsive(waiter) else ""
    )
    yield f"next waiter: {'nobody' if waiter is None else member_in_sentence(waiter)}{waiter_state}"


def _lease_text(client: LeaseClient) -> str:
    """Return the end of a sentence about a holder on Redis or SQL: when it last renewed, and when its lease ends."""
    expiry_text = f"its lease ends in {client.left_s or 0:.0f} s, unless it is renewed"
    if client.silent_s is None:
        return f"does not say how often it renews; {expiry_text}"
    return f"is {client.state}: it renewed {client.silent_s:.0f} s ago; {expiry_text}"


def _still_held_summary(holders: list[Member], wait_s: float) -> Summary:
    """Return the text below the table when `holders` still have the lock `wait_s` seconds after a revoke."""
    first_holder = holders[0]
    other_count = len(holders) - 1
    others_text = f", and {other_count} more" if other_count else ""
    sentences = (
        f"Still held after {wait_s:g} s by {member_in_sentence(first_holder)}{others_text}.",
        "A holder keeps its lock if it does not listen for requests, or is still busy.",
    )
    hint = (
        f"stop that process, which may still be working, or take the lock away {views.UNLESS_IN_TRANSACTION}"
    )
    return Summary(sentences, hint, views.command_for("break", first_holder))


def outcomes_view(outcomes: Iterable[tuple[Member, str]], path: str, now: datetime) -> View:
    """Return a view with an outcome for each holder: ``broken``, ``asked``, ``given back`` or ``still holds``."""

    def make_row(holder: Member, outcome: str) -> ViewRow:
        # Plain output shows `cells`, JSON shows `data`, and a table shows `cells` with `table_cells` laid over them.
        # Scripts depend on `cells`, so only a table says "released".
        cells = views.member_cells(holder, now) | {"OUTCOME": outcome, "HOLDER": views.holder_text(holder)}
        data: dict[str, Json] = {
            "outcome": outcome,
            "path": holder.path,
            "holder": views.member_json(holder, now),
        }
        table_cells = views.process_cells(holder, "HOLDER") | {
            "OUTCOME": outcome.replace("given back", "released")
        }
        return ViewRow(cells, data, table_cells)

    # A table has `columns`, and drops those of low priority if it is too wide. WHOLE cells are never cut. The
    # tab-separated output always has `plain_columns`.
    columns = (
        Column("OUTCOME", ColumnKind.WHOLE),
        Column("LOCK", ColumnKind.PATH, ColumnPriority.IMPORTANT),
        Column("HOLDER", ColumnKind.PROCESS),
        Column("LABEL", priority=ColumnPriority.USEFUL),
        Column("TOKEN", ColumnKind.WHOLE),
        Column("AGE", ColumnKind.WHOLE, ColumnPriority.USEFUL),
        Column("THREAD", priority=ColumnPriority.DETAIL),
    )
    plain_columns = ("OUTCOME", "LOCK", "TOKEN", "HOLDER", "HOST", "PID", "THREAD/TASK", "AGE")
    return View(
        f"holders of {path_text(path)}",
        columns,
        [make_row(holder, outcome) for holder, outcome in outcomes],
        plain_columns=plain_columns,
    )
