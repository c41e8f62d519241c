"""The gateway in the scenario: uvicorn on two hosts, Redis with a replica behind Sentinel, and the upstream API."""

import asyncio
import json
import shutil
import threading
import time
from collections import Counter, defaultdict
from contextlib import contextmanager
from functools import partial
from itertools import count

import httpx

from tests.hosts.apps import checks
from tests.hosts.apps.scenario import RECOVERY_S, edit
from tests.hosts.apps.site import Service, environment
from tests.hosts.apps.web import JOB_S, PERIODS, WebApplication
from tests.support.servers.databases import Redis, Sentinel
from tests.support.waiting import PATIENCE_S, ROOM_S, wait_until

#: The limits in the gateway's source.
SEARCHES, DOWNLOADS = 5, 20

#: The files that each host mirrors in a burst, at scale 1.
FILES = 150

#: Most seconds that httpx alone may need for one host's files. Beside the other traffic, they take several times that.
HTTPX_S = 4.0

EXPORT = [f"row {number}\n" for number in range(5)]

#: After a failover, a holder on the old master may go on for a third of its lease of 10 s.
STALE_S = 10 / 3 + 2 * ROOM_S


class Upstream:
    """
    The API behind the gateway. It enforces no limit, but notes what it sees.

    Attributes:
        seen: for each kind of request, its times with what matters of it: how many such requests were under way, the
            leader's token, or the slot.
    """

    def __init__(self):
        self.seen = defaultdict(list)
        self._lock = threading.Lock()
        self._under_way = Counter()
        self._cursors = {}
        self._numbers = count()
        self._stalls = []

    def __call__(self, path, **query):
        return getattr(self, path[1:].replace("/", "_"))(**query)

    def _note(self, kind, value):
        with self._lock:
            self.seen[kind].append((time.monotonic(), value))

    @contextmanager
    def counted(self, kind, key=None):
        with self._lock:
            self._under_way[kind, key] += 1
            self.seen[kind].append((time.monotonic(), self._under_way[kind, key]))
        yield
        with self._lock:
            self._under_way[kind, key] -= 1

    def search(self, tenant):
        with self.counted("searches", tenant):
            time.sleep(0.1)
        return "found"

    def files(self, number):
        with self.counted("downloads"):
            time.sleep(0.02)
        return "x" * 100

    def cursors(self, tenant):
        cursor = str(next(self._numbers))
        self._cursors[tenant] = cursor, iter(EXPORT)
        return cursor

    def pages(self, tenant, cursor):
        time.sleep(0.02)
        newest, pages = self._cursors[tenant]
        return next(pages, "") if cursor == newest else None

    def events_poll(self, token):
        self._note("tokens", int(token))
        return ""

    @contextmanager
    def stalling(self):
        """Keep the next usage report waiting during the block, and then refuse it."""
        has_come, is_over = threading.Event(), threading.Event()
        self._stalls.append((has_come, is_over))
        try:
            assert has_come.wait(RECOVERY_S), "no usage report has come"
            yield
        finally:
            is_over.set()

    def usage(self, slot):
        if self._stalls:
            has_come, is_over = self._stalls.pop()
            has_come.set()
            is_over.wait()
            return None
        time.sleep(JOB_S)
        self._note("slots", slot)
        return ""


def fitting_scale(wanted):
    """Return the scale of a burst that this machine can serve. No lock takes part, so a slow one cannot lower it."""

    async def time_downloads(url):
        permits = asyncio.Semaphore(DOWNLOADS)

        async def download(number):
            async with permits:
                await client.get("/files", params={"number": number})

        async with httpx.AsyncClient(base_url=url, timeout=PATIENCE_S, trust_env=False) as client:
            await download(0)  # imports
            began = time.monotonic()
            await asyncio.gather(*map(download, range(FILES)))
            return time.monotonic() - began

    with Service(Upstream()) as service:
        took_s = asyncio.run(time_downloads(service.url))
    scale = max(1, min(wanted, int(HTTPX_S / took_s)))
    print(
        f"gateway: httpx takes {took_s:.1f} s for {FILES} files, so the burst has scale {scale} of {wanted}"
    )
    return scale


class Gateway(WebApplication):
    name = "gateway"
    job = "/gateway/jobs/usage"
    usual = r"^host-\d+: INFO: "

    def start(self):
        self._burst_scale = fitting_scale(self.scale) if self.scale > 1 else 1
        self._tenants = count()
        self._failover = (0, 0)
        self._upstream = Upstream()
        self._commands = 0
        port, url = self._start_redis(), "redis+sentinel://127.0.0.1:{}/gateway"
        self.operator_variables = environment(ZKCOORD_HOSTS=url.format(self.operators_port(port)))
        self.variables = environment(
            ZKCOORD_HOSTS=url.format(self.at_a_distance(port)),
            UPSTREAM=self.enter_context(Service(self._upstream)).url,
        )

        shutil.copytree(self.first, self.second)
        for release, period_s in zip((self.first, self.second), PERIODS, strict=True):
            edit(release / "gateway.py", "15m", f"{period_s}s")
        self.open_for_business()

    def _start_redis(self):
        """Return Sentinel's port. It knows both servers only by their proxies, and sends the clients to those."""
        self._servers = [self.enter_context(Redis("--repl-diskless-sync-delay", "0")) for _ in range(2)]
        master, replica = (self.enter_context(server.client()) for server in self._servers)
        ports = [self.at_a_distance(server.port) for server in self._servers]
        master.config_set("replica-announce-port", ports[0])
        replica.config_set("replica-announce-port", ports[1])
        replica.replicaof("127.0.0.1", ports[0])
        wait_until(lambda: replica.info("replication")["master_link_status"] == "up")
        sentinel = self.enter_context(Sentinel(f"sentinel monitor gateway 127.0.0.1 {ports[0]} 1"))
        self._sentinel, self._old_master, self._new_port = (
            self.enter_context(sentinel.client()),
            master,
            ports[1],
        )
        return sentinel.port

    def command(self, *arguments):
        self._commands += 1
        return super().command(*arguments)

    def levels(self):
        """Sentinel sends the operator through the hosts' proxy, too, so each command has added a login there."""
        levels = super().levels()
        return levels._replace(logins=levels.logins - self._commands)

    def server_command(self, port):
        return ["uvicorn", "gateway:app", "--port", str(port), "--no-access-log"]

    def slots_done(self):
        return [slot for _, slot in self._upstream.seen["slots"]]

    def stalled_run(self):
        return self._upstream.stalling()

    # --- users

    def _search(self, tenant, host=None, may_be_refused=False):
        """Return the status."""
        with (
            self.request("search", "GET", f"/tenants/{tenant}/search", host) as (_, send),
            send() as response,
        ):
            assert 200 == response.status or (may_be_refused and 429 == response.status), (
                f"status {response.status}"
            )
            return response.status

    def _export(self, tenant, host=None, hangs_up=False):
        with (
            self.request("export", "GET", f"/tenants/{tenant}/export", host) as (request, send),
            send() as response,
        ):
            rows = [response.readline().decode()] if hangs_up else response.read().decode().splitlines(True)
            assert EXPORT[: 1 if hangs_up else None] == rows, f"status {response.status} with {rows}"
        return request

    def _mirror(self, files, host):
        with self.request("mirror", "POST", f"/mirror?files={files}", host) as (_, send), send() as response:
            assert 200 == response.status, f"status {response.status}"
            assert {"files": files, "bytes": 100 * files} == json.load(response)

    def visit(self):
        tenant = f"tenant-{next(self._tenants)}"
        if self.random.random() < 0.9:
            self._search(tenant)
        else:
            self._export(tenant, hangs_up=True)
            self._export(tenant)

    def probe(self, host=None):
        return self._export("probe", host)

    def burst(self):
        """Both hosts mirror files. Meanwhile, one tenant exceeds its limit, others reach it, and exports collide."""
        scale = self._burst_scale
        mirrors = [partial(self._mirror, FILES * scale, host) for host in self.hosts]
        greedy = [partial(self._search, "greedy", may_be_refused=True)] * 30 * scale
        tenants = [f"tenant-{next(self._tenants)}" for _ in range(4 * scale)]
        modest = [partial(self._search, tenant) for tenant in tenants for _ in range(SEARCHES)]
        exports = [partial(self._export, tenant) for tenant in tenants[:scale] for _ in range(3)]
        statuses = self.at_once(greedy + mirrors + exports + modest)[: len(greedy)]
        if statuses.count(200) < SEARCHES:
            yield f"a tenant with {SEARCHES} permits got {statuses.count(200)} of {len(greedy)} searches"

    # --- faults

    def kill_worker(self):
        """Kill the leader, and start another host in its place, as an orchestrator does."""
        holder = self.listing("holders", "/gateway/relay")[0]
        (leader,) = (host for host in self.hosts if host.process.pid == holder["pid"])
        self.wait_between_runs()
        leader.kill()
        self.replace(leader, self.first)

    def maintain_store(self):
        """Let Sentinel fail over. The old master goes on accepting writes until Sentinel demotes it."""
        # The failover may lose a release. In the middle of a run, that would block the job for its lease of 60 s.
        self.steady_traffic()
        time.sleep(JOB_S)
        began = time.monotonic()
        self._sentinel.execute_command("SENTINEL", "FAILOVER", "gateway")
        wait_until(lambda: self._sentinel.sentinel_master("gateway")["port"] == self._new_port)
        self._failover = began, time.monotonic() + STALE_S
        wait_until(lambda: self._old_master.role()[0] == b"slave")

    def recover(self):
        began = time.monotonic()
        wait_until(lambda: self._upstream.seen["tokens"][-1][0] > began + 0.5, RECOVERY_S)  # Somebody leads.
        super().recover()

    def check_data(self):
        self.close_for_business()
        began, ended = self._failover  # The manual promises no exclusion in between.
        seen = {
            kind: [value for moment, value in values if not began <= moment <= ended]
            for kind, values in self._upstream.seen.items()
        }
        yield from checks.exceeded_limit("searches of one tenant", SEARCHES, seen["searches"])
        yield from checks.exceeded_limit("downloads", DOWNLOADS, seen["downloads"])
        yield from checks.two_leaders(seen["tokens"])
        yield from checks.repeated_work("usage reports", seen["slots"])
