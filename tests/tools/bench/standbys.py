"""What idle standbys cost a database: ``python -m tests.tools.bench.standbys`` counts it on servers of its own."""

import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import click

from tests.support.checks.guest import ask
from tests.support.servers.databases import MariaDb, Postgres
from tests.support.waiting import wait_until
from tests.tools.bench.databases import url_of
from tests.tools.bench.processes import ROOT
from zkcoord.recipes import LeaderElection

CANDIDATE = """
import sys, time
from zkcoord.recipes import LeaderElection
LeaderElection("/leader", client=sys.argv[1]).run(lambda term: time.sleep(3600))
"""

#: A waiter polls less and less often during its first ten seconds.
SETTLE_S = 11


class CountingPostgres(Postgres):
    title, driver = "PostgreSQL, WAL", "psycopg"

    def command(self):
        return [
            *super().command(),
            "-c",
            "shared_preload_libraries=pg_stat_statements",
            "-c",
            "wal_level=replica",
        ]

    def statements_and_bytes(self):
        counts = "SELECT sum(calls), pg_current_wal_insert_lsn() - '0/0' FROM pg_stat_statements"
        return [
            int(count) for count in ask(self, "CREATE EXTENSION IF NOT EXISTS pg_stat_statements", counts)[0]
        ]


class CountingMariaDb(MariaDb):
    driver = "pymysql"

    def __init__(self, binlog_format):
        super().__init__()
        self.title, self._format = f"MariaDB, binlog as {binlog_format}", binlog_format

    def command(self):
        return [*super().command(), "--log-bin=binlog", f"--binlog-format={self._format}"]

    def statements_and_bytes(self):
        status = dict(ask(self, "SHOW GLOBAL STATUS"))
        return int(status["Questions"]), int(status["Binlog_bytes_written"])


@contextmanager
def candidate(url):
    with subprocess.Popen([sys.executable, "-c", CANDIDATE, url], cwd=ROOT) as process:
        try:
            yield
        finally:
            process.kill()


def rates(server, standbys, seconds):
    """Return the statements and logged bytes a second of a leader and its standbys, each in a process."""
    url = url_of(server.driver, server.port)
    with ExitStack() as stack:
        for _ in range(1 + standbys):
            stack.enter_context(candidate(url))
        time.sleep(SETTLE_S)  # the candidates of the last measurement expire meanwhile
        wait_until(lambda: len(LeaderElection("/leader", client=url).candidates()) == 1 + standbys)
        time.sleep(SETTLE_S)
        before = server.statements_and_bytes()
        time.sleep(seconds)
        return [
            (now - then) / seconds for now, then in zip(server.statements_and_bytes(), before, strict=True)
        ]


@click.command()
@click.option(
    "--seconds", type=click.IntRange(1), default=30, show_default=True, help="For each measurement."
)
def main(seconds):
    """Count what a leader with one and with nine standbys sends to a database, and what that logs."""
    for server in CountingPostgres(), CountingMariaDb("ROW"), CountingMariaDb("MIXED"):
        with server:
            for standbys in 1, 9:
                statements, logged = rates(server, standbys, seconds)
                cost = f"{statements:.0f} statements and {logged / 1000:.1f} KB a second"
                click.echo(f"{server.title}, {standbys} standing by: {cost}")


if __name__ == "__main__":
    main()
