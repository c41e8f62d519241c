"""What the shop and the gateway share: users behind a load balancer, rolling deployments, and a frequent job."""

import random
import re
import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import datetime
from http.client import HTTPConnection, HTTPException
from signal import SIGTERM

from tests.hosts.apps import checks
from tests.hosts.apps.scenario import LATE_RUN, RECOVERY_S, Application
from tests.support.servers.zookeeper import free_port
from tests.support.waiting import PATIENCE_S, wait_until

#: Requests a second in steady traffic, at scale 1. At 20 ms, the shop's 16 threads can serve about 60.
RATE = 3

#: The job's period in the first and in the second release, in seconds.
PERIODS = 3, 4

#: How long one run of the job takes, so that deployments often meet one.
JOB_S = 0.5

#: The least number of planned times in a row that must all have had their run.
RUNS_IN_A_ROW = 5

#: For how long all requests must succeed after a fault.
CALM_S = 1.0


@dataclass
class Request:
    """One user's request. `problem` is empty if the answer was right."""

    kind: str
    began: float
    has_ended: bool = False
    problem: str = ""


class WebApplication(Application):
    """
    Two hosts behind a load balancer. Steady traffic goes on from the start to the end, through all faults.

    Attributes:
        variables: the environment of a host.
        job: the path of the frequent job.
    """

    job: str

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.random = random.Random(0)
        self._balancer = threading.Lock()
        self._open = Counter()
        self._requests = []
        self._untaken = []
        self._is_over = threading.Event()

    def server_command(self, port):
        raise NotImplementedError

    def visit(self):
        """Make one request of steady traffic."""
        raise NotImplementedError

    def probe(self, host=None):
        """Make a request that needs the lock which the killed worker has held. Return the `Request`."""
        raise NotImplementedError

    def slots_done(self):
        """Return the slot of each run of the job so far, from the application's own data."""
        raise NotImplementedError

    def stalled_run(self):
        """Return a context manager. It begins when a run of the job is stuck in its work, which lasts until its end."""
        raise NotImplementedError

    # --- users

    @contextmanager
    def request(self, kind, method, path, host=None):
        """Yield the response. An error, or an assertion that fails in the block, becomes the request's problem."""
        request = Request(kind, time.monotonic())
        with self._balancer:
            host = host or self.random.choice(self.hosts)
            self._open[host] += 1
            self._requests.append(request)
            self._untaken.append(request)
        try:
            with closing(HTTPConnection("127.0.0.1", host.port, timeout=4 * PATIENCE_S)) as connection:

                def send():
                    connection.request(method, path, headers={"Connection": "close"})
                    return connection.getresponse()

                yield request, send
        except (AssertionError, OSError, HTTPException) as error:
            request.problem = str(error).partition("\n")[0] or repr(error)
        finally:
            with self._balancer:
                self._open[host] -= 1
                request.has_ended = True

    def at_once(self, calls):
        """Make the calls on up to 100 threads, and wait for them."""
        with ThreadPoolExecutor(100) as pool:
            return [future.result() for future in [pool.submit(call) for call in calls]]

    def take_requests(self):
        with self._balancer:
            ended = [request for request in self._untaken if request.has_ended]
            self._untaken = [request for request in self._untaken if not request.has_ended]
        return ended

    def open_for_business(self):
        self.period_s = PERIODS[0]
        self.hosts = self.at_once([self._serve(self.first) for _ in range(2)])
        self._users = self.enter_context(ThreadPoolExecutor(1))
        self._traffic = self._users.submit(self._send_steady_traffic)
        self.callback(self.kill_hosts)  # Before the wait for the users, whose requests may hang.
        self.callback(self._is_over.set)
        wait_until(self.slots_done)
        self._calm_since = time.time()

    def kill_hosts(self):
        for host in self.all_hosts:
            host.kill()

    def close_for_business(self):
        self._is_over.set()
        self._traffic.result()

    def _send_steady_traffic(self):
        """Users arrive at a fixed rate, however slow the answers are."""
        with ThreadPoolExecutor(200) as pool:
            visits = []
            while not self._is_over.wait(1 / (RATE * self.scale)):
                visits.append(pool.submit(lambda: self._is_over.is_set() or self.visit()))
        for visit in visits:
            visit.result()

    # --- hosts

    def _serve(self, release):
        """Start a host. Return a function that waits until the host answers, and returns it."""
        port = free_port()
        host = self.start_host(self.server_command(port), release, self.variables, port)

        def is_listening():
            assert host.process.poll() is None, f"{host.name} did not start:\n{host.log()}"
            with socket.socket() as client:
                return not client.connect_ex(("127.0.0.1", port))

        def wait():
            wait_until(is_listening)
            self.probe(host)
            return host

        return wait

    def replace(self, old, release):
        """Start a host, and let the load balancer use it in place of another."""
        new = self._serve(release)()
        with self._balancer:
            self.hosts[self.hosts.index(old)] = new

    # --- the steps

    def steady_traffic(self):
        runs = len(self.slots_done())
        wait_until(lambda: len(self.slots_done()) > runs)

    def wait_between_runs(self):
        """Wait until shortly before a run. A process that is killed now is unlikely to hold a job's lease of 60 s."""
        self.steady_traffic()
        time.sleep((-0.7 - time.time()) % self.period_s)

    def _newest_run(self):
        return max(datetime.fromisoformat(slot).timestamp() for slot in self.slots_done())

    def check_runs(self, *, is_busy):
        """On a busy machine, a run may be missing if a host has said so."""
        wait_until(lambda: self._newest_run() > self._calm_since + RUNS_IN_A_ROW * self.period_s, RECOVERY_S)
        slots = self.slots_done()
        lines = (line for host in self.all_hosts for line in host.log().splitlines())
        excuses = [line for line in lines if is_busy and self.job in line and re.search(LATE_RUN, line)]
        return checks.missing_runs(self.period_s, self._calm_since, slots, excuses)

    def kill_during_run(self):
        """The dead host keeps the job's lock for its lease. The times that pass meanwhile need not all run."""
        with self.stalled_run():
            holder = self.listing("holders", f"{self.job}/lock")[0]  # The waiters follow.
            (busy,) = (host for host in self.hosts if holder["pid"] in host.pids())
            busy.kill()
        killed_at = time.time()
        with self._balancer:
            self.hosts.remove(busy)
        wait_until(lambda: self._newest_run() > killed_at, RECOVERY_S)  # No new host has helped with that.
        new = self._serve(self.first)()
        with self._balancer:
            self.hosts.append(new)

    def deploy(self, release):
        old_hosts = list(self.hosts)
        for old in old_hosts:
            self.replace(old, release)
            wait_until(lambda old=old: not self._open[old])
            old.process.terminate()
        for old in old_hosts:
            # uvicorn ends itself with the signal, after its shutdown.
            if (code := old.wait_for_exit()) not in (0, -SIGTERM):
                yield f"{old.name} ended with {code} after TERM"
        self.period_s = PERIODS[release == self.second]

    def recover(self):
        began, deadline = time.time(), time.monotonic() + RECOVERY_S
        other_s = sum(PERIODS) - self.period_s

        def follows_the_schedule():
            times = (datetime.fromisoformat(slot).timestamp() for slot in self.slots_done())
            return any(due > began and due % self.period_s == 0 and due % other_s for due in times)

        def serves_everybody():
            """Return whether all requests succeed for a while. Earlier ones may fail, but they must end."""
            since = time.monotonic()
            self.probe()
            time.sleep(max(0, since + CALM_S - time.monotonic()))
            with self._balancer:
                requests = list(self._requests)
            wait_until(lambda: all(request.has_ended for request in requests), 3 * PATIENCE_S)
            return not any(request.problem for request in requests if request.began >= since)

        for condition in (serves_everybody, follows_the_schedule):
            while not condition():
                assert time.monotonic() < deadline, (
                    f"no recovery in {RECOVERY_S:.0f} s: {condition.__name__} is false"
                )
                time.sleep(0.1)
        self._calm_since = time.time()
