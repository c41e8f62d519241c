"""
Sends the statements of a `Batch` to MySQL or MariaDB in one round trip.

A *batch* collects one statement from each of several *operations*, such as acquires and releases, that share
a connection. The statements form one message, in which each commits by itself, as if it were sent alone. So a
batch holds no more row or gap locks at a time than a single statement. The first error ends the message, and
the remaining statements are sent again.

MySQL cannot wait for a row for less than a second, and a user's transaction may lock a lock's row for longer
(a *fence*). So a probe that does not wait precedes each update or delete of a lock's row. If the probe fails,
that operation is repeated outside the batch, and the others continue.

This needs mysqlclient, or PyMySQL with ``MULTI_STATEMENTS``. With aiomysql, or behind a proxy such as
ProxySQL, a process sends three requests at a time instead, as it does with Redlock.
"""

from contextlib import closing

from zkcoord._runtime import clock
from zkcoord._stores.leases.batch import RunAloneError
from zkcoord._stores.leases.error_kinds import ErrorKind
from zkcoord._stores.sql.batch_postgres import Statement
from zkcoord._stores.sql.client import prefix_of
from zkcoord._stores.sql.errors import classify, is_locked
from zkcoord._stores.sql.session import BufferedResult, SqlSession, next_result_set, read_all_results
from zkcoord._stores.sql.tables import prefixed

#: Fails at once if another transaction has locked the row of the lock `name`. It returns no rows.
_PROBE = "SELECT count(*) INTO @zkcoord FROM zkcoord_locks WHERE name = %(name)s FOR UPDATE NOWAIT"

#: A message that fails after this many seconds has probably waited for the table, and so would the remaining
#: statements.
_TABLE_WAIT_S = 0.9

type Answer = BufferedResult | RunAloneError | None


def send_batch(session: SqlSession, statements: list[Statement]) -> list[Answer]:
    """
    Send statements together, and return an answer for each, in their order. Raises the driver's error in an outage.

    An answer is the statement's result; or a `RunAloneError` if it was blocked, so that its operation must be repeated
    outside the batch; or None if nothing was changed, and the operation has to send the statement itself.
    """
    answers: list[Answer] = []
    while remaining := statements[len(answers) :]:
        began = clock.now()
        try:
            _send(session, remaining, answers)
        except Exception as error:
            if is_locked(error):
                # The first statement without an answer was blocked. After a wait for the table, all the others count as
                # blocked, too.
                blocked_count = 1 if clock.now() < began + _TABLE_WAIT_S else len(statements) - len(answers)
                answers += [RunAloneError() for _ in range(blocked_count)]
            elif classify(error) is ErrorKind.OUTAGE:
                raise
            else:  # Each operation handles its own error, such as a missing table.
                answers += [None] * (len(statements) - len(answers))
    return answers


def _send(session: SqlSession, statements: list[Statement], answers: list[Answer]) -> None:
    """Send one message, and append the results to `answers`. Raises the error of the first statement that fails."""
    # Each statement begins with the session's `tag`, an SQL comment. `prefixed` adds the configured prefix to the
    # table's name.
    probe = session.tag + prefixed(_PROBE, prefix_of(session))
    parts: list[Statement] = []
    for text, values in statements:
        # Skip the tag, and look for a statement that updates or deletes the row of one lock.
        needs_probe = text.startswith(("UPDATE", "DELETE"), len(session.tag)) and " name = %(name)s" in text
        parts.append((f"{probe};{text}" if needs_probe else text, values))
    with closing(session.raw.cursor()) as cursor:
        cursor.execute(";".join(cursor.mogrify(text, values) for text, values in parts))
        for number, (text, _) in enumerate(parts):
            if number:
                next_result_set(cursor)
            # This reads one result for each statement in `text`, so also the probe's, and combines them.
            answers.append(read_all_results(cursor, text))
            session.on_reply()  # restarts the timeout, since on a slow disk the commits add up
