"""The shop in the scenario: gunicorn on two hosts, and PostgreSQL."""

import os
import shutil
import signal
import sys
from contextlib import closing, contextmanager
from functools import partial
from itertools import count

from tests.hosts.apps import checks
from tests.hosts.apps.scenario import RECOVERY_S, edit
from tests.hosts.apps.site import environment
from tests.hosts.apps.web import JOB_S, PERIODS, WebApplication
from tests.support.servers.databases import Postgres
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, in_thread, wait_until

#: The order whose worker is killed, and those that many users want.
DOOMED, POPULAR = 1, range(2, 12)

#: The key of an advisory lock that each new report needs.
STALL = 4711

SLOW_REPORTS = f"""
CREATE FUNCTION slowly() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_advisory_xact_lock_shared({STALL}), pg_sleep({JOB_S}); RETURN NEW; END';
CREATE TRIGGER slowly BEFORE INSERT ON shop_report FOR EACH ROW EXECUTE FUNCTION slowly();
"""

#: The tests start the nightly command at any time of day. Two minutes after its run, zkcoord rightly warns of that.
NOT_AT_NIGHT = "not run: /shop/jobs/invoices was started at .* and that slot has already ended"


def variables_for(port):
    return environment(PGHOST="127.0.0.1", PGPORT=str(port), PGUSER="postgres", PGDATABASE="postgres")


def manage(release, variables, *arguments, python=sys.executable):
    return programs.run([python, "manage.py", *arguments], cwd=release, env=variables)


class Shop(WebApplication):
    name = "shop"
    job = "/shop/jobs/report"
    usual = r"\] \[INFO\] "

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._numbers = count(100)  # Each item has a price of its own, by which it is found again.
        self._accepted = []

    def start(self):
        self._postgres = self.enter_context(Postgres())
        port = self._postgres.port
        self.variables = variables_for(self.at_a_distance(port))
        url = f"postgresql://postgres@127.0.0.1:{self.operators_port(port)}/postgres"
        self.operator_variables = environment(ZKCOORD_HOSTS=url)
        self._command_variables = variables_for(self.operators_port(port))

        edit(self.first / "shop/jobs.py", "*/15 * * * *", f"{PERIODS[0]}s")
        shutil.copytree(self.first, self.second)
        for release, period_s in zip((self.first, self.second), PERIODS, strict=True):
            edit(release / "shop/jobs.py", "30 1 * * *", f"{period_s}s")

        migrated = manage(self.first, variables_for(port), "migrate")
        assert 0 == migrated.returncode, migrated.stderr
        with self._postgres.connect() as connection:
            connection.execute(SLOW_REPORTS)
        self._connection = self.enter_context(closing(self._postgres.connect(autocommit=True)))
        self.open_for_business()

    def server_command(self, port):
        return ["gunicorn", "--bind", f"127.0.0.1:{port}"]

    def _query(self, statement):
        return self._connection.execute(statement).fetchall()

    def slots_done(self):
        return [slot for (slot,) in self._query("SELECT slot FROM shop_report")]

    @contextmanager
    def stalled_run(self):
        """The trigger of a new report waits for this lock."""
        with closing(self._postgres.connect()) as blocker:
            blocker.execute(f"SELECT pg_advisory_xact_lock({STALL})")
            waiting = (
                f"SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = {STALL} AND NOT granted"
            )
            wait_until(lambda: self._query(waiting), RECOVERY_S)
            yield

    def _add_item(self, order, host=None):
        price = next(self._numbers)
        with self.request("add an item", "POST", f"/orders/{order}/items/{price}", host) as (request, send):
            with send() as response:
                assert 200 == response.status, f"status {response.status}"
            self._accepted.append(price)
        return request

    def visit(self):
        self._add_item(self.random.choice([self.random.choice(POPULAR), next(self._numbers)]))

    def probe(self, host=None):
        return self._add_item(DOOMED, host)

    def send_invoices(self, host):
        return manage(self.first, self._command_variables, "send_invoices")

    def burst(self):
        """Many users add to the same few orders. Meanwhile, each host's cron starts the nightly command."""
        invoices = [partial(self.send_invoices, host) for host in self.hosts]
        items = [partial(self._add_item, self.random.choice(POPULAR)) for _ in range(30 * self.scale)]
        for done in self.at_once(invoices + items)[: len(invoices)]:
            if done.returncode or list(checks.unusual_lines(done.stderr.splitlines(), NOT_AT_NIGHT)):
                yield f"send_invoices ended with {done.returncode}: {done.stderr}"

    def kill_worker(self):
        """Kill a worker in the middle of its transaction. A row lock keeps it there until its pid is known."""
        # A fault between a job's work and its record repeats the work, as the manual says.
        self._reports_before_faults = self.slots_done()
        with closing(self._postgres.connect()) as blocker:
            blocker.execute("SELECT FROM shop_order WHERE id = %s FOR NO KEY UPDATE", [DOOMED])
            request = in_thread(self.probe)
            (holder,) = wait_until(lambda: self.listing("holders", f"/shop/orders/{DOOMED}"))
            self.wait_between_runs()
            assert any(holder["pid"] in host.pids() for host in self.hosts)
            os.kill(holder["pid"], signal.SIGKILL)
        assert request.result(PATIENCE_S).problem

    def maintain_store(self):
        """Restart PostgreSQL with a fast shutdown, as its service does."""
        self._postgres.signal(signal.SIGINT)
        self._postgres.process.wait(PATIENCE_S)
        self._postgres.start()
        self._connection = self.enter_context(closing(self._postgres.connect(autocommit=True)))

    def check_data(self):
        self.close_for_business()
        totals = dict(self._query("SELECT id, total FROM shop_order"))
        sums = dict(self._query("SELECT order_id, sum(price) FROM shop_item GROUP BY 1"))
        yield from checks.lost_updates(totals, sums)
        prices = [price for (price,) in self._query("SELECT price FROM shop_item")]
        yield from checks.missing_work("accepted items", self._accepted, prices)
        invoices = self._query("SELECT slot, order_id FROM shop_invoice")
        yield from checks.missing_work("invoices", [DOOMED], [order for _, order in invoices])
        yield from checks.repeated_work("invoices", invoices)
        yield from checks.repeated_work("reports", self._reports_before_faults)
