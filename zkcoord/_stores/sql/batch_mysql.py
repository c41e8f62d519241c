"""
Sends the statements of a `Batch` to MySQL or MariaDB in one round trip.

They form one message, in which each commits by itself, as if it were sent alone. So a batch holds no more row or gap
locks at a time than a single statement. The first error ends the message, and the rest is sent again.

MySQL cannot wait for a row for less than a second, and a fence may lock it for longer. So a probe that does not wait
precedes each change of a lock's row. If the probe fails, that step runs alone, and the others go on.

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

_PROBE = "SELECT count(*) INTO @zkcoord FROM zkcoord_locks WHERE name = %(name)s FOR UPDATE NOWAIT"

#: A message that fails after so many seconds has probably waited for the table, and the rest would do so again.
_WAITED_S = 0.9

type Answer = BufferedResult | RunAloneError | None


def send_batch(session: SqlSession, statements: list[Statement]) -> list[Answer]:
    """A `Send`. The answer None means that nothing was changed, and that the step has to send its own statement."""
    answers: list[Answer] = []
    while rest := statements[len(answers) :]:
        began = clock.now()
        try:
            _send(session, rest, answers)
        except Exception as error:
            if is_locked(error):
                failed = 1 if clock.now() < began + _WAITED_S else len(statements) - len(answers)
                answers += [RunAloneError() for _ in range(failed)]
            elif classify(error) is ErrorKind.OUTAGE:
                raise
            else:  # Each step handles its own error, such as a missing table.
                answers += [None] * (len(statements) - len(answers))
    return answers


def _send(session: SqlSession, statements: list[Statement], answers: list[Answer]) -> None:
    """Send one message, and append the results up to the first error."""
    probe = session.tag + prefixed(_PROBE, prefix_of(session))
    parts: list[Statement] = []
    for text, values in statements:
        needs_probe = text.startswith(("UPDATE", "DELETE"), len(session.tag)) and " name = %(name)s" in text
        parts.append((f"{probe};{text}" if needs_probe else text, values))
    with closing(session.raw.cursor()) as cursor:
        cursor.execute(";".join(cursor.mogrify(text, values) for text, values in parts))
        for number, (text, _) in enumerate(parts):
            if number:
                next_result_set(cursor)
            answers.append(read_all_results(cursor, text))
            session.on_reply()  # on a slow disk, the commits add up
