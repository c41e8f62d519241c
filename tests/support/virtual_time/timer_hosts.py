"""Hosts that run a `Scheduler` or an `AsyncScheduler` in virtual time, which begins on a Monday at 12:00 UTC."""

import asyncio
from datetime import UTC, datetime

from zkcoord._runtime import clock
from zkcoord._stores.leases.server import LeaseServer
from zkcoord._stores.memory import DRIVER
from zkcoord.cli.commands.jobs import MISSING, read_jobs
from zkcoord.cli.common.lease_admin import LeaseAdmin
from zkcoord.cli.common.options import CliSettings
from zkcoord.recipes import AsyncScheduler, Scheduler, once

HOURLY = "CRON_TZ=UTC 0 * * * *"


class Fleet:
    """
    Hosts that run schedulers.

    Attributes:
        runs: path, slot, host and true time of each call of a function.
    """

    def __init__(self, virtual, memory, is_async):
        self.runs, self.virtual, self.memory, self.is_async = [], virtual, memory, is_async

    def job(self, path="/a", slot=HOURLY, takes_s=0.0, fails=lambda attempt: False, **options):
        """Return what makes the job's function on a host."""

        def begin(name, attempt):
            self.runs.append((path, name, self.virtual.host, self.virtual.wall()))
            if fails(attempt):
                raise ValueError("broken")

        def plain(name, attempt):
            begin(name, attempt)
            clock.sleep(takes_s)

        async def task(name, attempt):
            begin(name, attempt)
            await asyncio.sleep(takes_s)

        return lambda: once(
            path, slot=slot, client=self.memory.url_of(), slot_arg="name", attempt="attempt", **options
        )(task if self.is_async else plain)

    def start(self, *jobs, **options):
        """Start a host. Its `stop` stops its scheduler, and waits for that."""
        host, stops = self.virtual.new_host(), []

        def serve():
            scheduler = Scheduler(*(make() for make in jobs), **options)
            stops.append(scheduler.stop)
            scheduler.run()

        async def serve_async():
            scheduler = AsyncScheduler(*(make() for make in jobs), **options)
            stops.append(scheduler.stop)  # not awaited, as by a signal handler
            await scheduler.run()

        call = host.run(lambda: asyncio.run(serve_async()) if self.is_async else serve())

        def stop():
            stops[0]()
            call.result()

        host.stop = stop
        self.virtual.sleep(0.001)
        return host

    def until(self, time, day=4):
        self.virtual.sleep_until(f"2027-01-{day:02}T{time}Z")

    def watch(self, every_s):
        """Check the job /a as ``zkcoord jobs --check`` does, from now on. Return a list that gets each alarm."""
        alarms = []

        def check():
            look = LeaseAdmin(CliSettings(), LeaseServer(DRIVER, self.memory.url_of(), 30.0))
            while True:
                look.reset_deadline()
                for job in read_jobs(look, ["/a"]):
                    if job.state(now := clock.utc()) == MISSING or job.is_failing(now):
                        alarms.append(f"{now:%d %H:%M:%S}")
                clock.sleep(every_s)

        self.virtual.new_host().run(check)
        return alarms

    def times(self, path="/a"):
        """Return the slot and the time of day of each run."""
        found = [(name, datetime.fromtimestamp(at, UTC)) for one, name, _, at in self.runs if one == path]
        return [(name[11:16], f"{at:%H:%M:%S}") for name, at in found]
