"""
One scenario for the manual's three applications.

Its steps are steady traffic and a burst, both twice; a rolling deployment that edits a schedule; a rollback; a killed
worker; a host that is killed in the middle of a job; and planned maintenance of the store. An `Application` says what
each step means for it. `play` takes the steps, and collects the problems that an operator would see.
"""

import json
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from urllib.request import ProxyHandler, build_opener

from tests.hosts.apps import checks
from tests.hosts.apps.site import Host
from tests.support.faults.distant import Distant
from tests.support.servers.zookeeper import free_port
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S, wait_until

EXAMPLES = programs.ROOT / "docs" / "examples"

#: Most seconds for a recovery. A worker that is killed during a job keeps that job's lock for a lease of 60 s.
RECOVERY_S = 60 + PATIENCE_S

#: Most seconds for which the threads that have served a burst may stay.
SETTLING_S = 15

#: The timer's warnings that a run has lasted into the next one. With a job every few seconds, they are true whenever
#: the machine stalls for that long.
LATE_RUN = r"Z (has to wait|is skipped|is not (made|caught) up|(is|are) left out): "


class Application(ExitStack):
    """
    An example from the manual with its servers and hosts. A context manager.

    Args:
        directory: for the releases and the logs.
        round_trip_s: the distance between the hosts and their store.
        scale: 1 for the usual traffic, 10 for ten times that.

    Attributes:
        name: its directory in the examples, and the root of its paths in the store.
        usual: a regular expression for the lines that a healthy host logs.
        planned: the same for further lines that a deployment may cause.
        zkcoord: the operator's command, which runs in `first` with `operator_variables`.
        first, second: the directories of two releases, which differ in one schedule.
        hosts: those that are in service.
    """

    name: str
    usual: str
    # After a change of the schedule, a missed time is caught up at any moment, so the next one may have to wait for it.
    planned = "the schedule has changed|the job (keeps|has) the schedule .* of other hosts|Z has to wait: the run of"
    zkcoord = ("zkcoord",)
    examples = EXAMPLES

    def __init__(self, directory, round_trip_s, scale):
        super().__init__()
        self.directory = directory
        self.round_trip_s = round_trip_s
        self.scale = scale
        self.hosts = []
        self.all_hosts = []
        self._proxies = []
        self.first = shutil.copytree(self.examples / self.name, directory / "first")
        self.second = directory / "second"

    # --- the steps. Those of traffic and faults may yield problems.

    def start(self):
        """Start the servers, prepare both releases, and start the hosts with the first."""
        raise NotImplementedError

    def steady_traffic(self):
        raise NotImplementedError

    def burst(self):
        raise NotImplementedError

    def deploy(self, release):
        """Replace the hosts one by one."""
        raise NotImplementedError

    def kill_worker(self):
        """Kill a process that holds a lock."""
        raise NotImplementedError

    def kill_during_run(self):
        """Kill a host in the middle of a job's work, and wait until another one has taken the job over."""
        raise NotImplementedError

    def maintain_store(self):
        """Restart the store, or fail over, as planned maintenance does."""
        raise NotImplementedError

    def recover(self):
        """Wait until all work gets done again, on the current release's schedule. It must not help with that."""
        raise NotImplementedError

    def check_runs(self, *, is_busy):
        """Yield the runs that are missing since the start or the last recovery, unless `check_data` counts them."""
        return ()

    def take_requests(self):
        """Return the requests that have ended since the last call."""
        return []

    def check_data(self):
        """Stop the traffic, and yield what is wrong with the application's own data."""
        raise NotImplementedError

    # --- for the steps

    def at_a_distance(self, port):
        """Return the port under which the hosts reach a server."""
        self._proxies.append(self.enter_context(Distant(port, self.round_trip_s)))
        return self._proxies[-1].port

    def operators_port(self, port):
        """Return the port under which the operator reaches a server. These connections do not count as the hosts'."""
        return self.enter_context(Distant(port, self.round_trip_s)).port

    def start_host(self, command, release, variables, port=None):
        host = Host(f"host-{len(self.all_hosts) + 1}", command, release, variables, port)
        self.callback(host.kill)
        self.all_hosts.append(host)
        return host

    def command(self, *arguments):
        """Run a command of zkcoord as the operator."""
        return programs.run([*self.zkcoord, *arguments], cwd=self.first, env=self.operator_variables)

    def listing(self, *arguments):
        done = self.command(*arguments, "--json")
        assert 0 == done.returncode, done.stderr
        return json.loads(done.stdout)

    def levels(self):
        """Return the lowest levels within a second, which leaves out the threads and processes of a single run."""
        samples = []
        for _ in range(10):
            _, threads, memory_mb = map(sum, zip(*(host.usage() for host in self.hosts), strict=True))
            connections, logins, _ = map(sum, zip(*(proxy.counts() for proxy in self._proxies), strict=True))
            samples.append((connections, logins, threads, memory_mb))
            time.sleep(0.1)
        return checks.Levels(*(round(min(values)) for values in zip(*samples, strict=True)))


def edit(file, old, new):
    """Change a schedule in a release."""
    text = file.read_text()
    assert 1 == text.count(old), f"{file} must have {old!r} once"
    file.write_text(text.replace(old, new))


class Monitor:
    """The operator's monitoring: the exporter, and ``zkcoord jobs --check``."""

    def __init__(self, app, name="exporter"):
        self._app = app
        port = free_port()
        self._url = f"http://127.0.0.1:{port}/metrics"
        command = [*app.zkcoord, "exporter", f"/{app.name}", "--port", str(port)]
        self.exporter = Host(name, command, app.first, app.operator_variables)
        app.callback(self.exporter.kill)
        wait_until(self.scrape)

    def scrape(self):
        try:
            with build_opener(ProxyHandler({})).open(self._url, timeout=PATIENCE_S) as response:
                return response.read().decode()
        except OSError:
            return None

    def check_jobs(self):
        return self._app.command("jobs", "--check", f"/{self._app.name}")

    @contextmanager
    def watching(self, problems):
        """Poll during the block, at least once, and add the alarms to `problems`."""
        has_ended = threading.Event()

        def poll(function, pause_s):
            results = [function()]
            while not has_ended.wait(pause_s):
                results.append(function())
            return results

        with ThreadPoolExecutor(2) as pool:
            scrapes, results = pool.submit(poll, self.scrape, 0.5), pool.submit(poll, self.check_jobs, 2.0)
            try:
                yield
            finally:
                has_ended.set()
        problems += checks.firing_alerts(scrapes.result())
        problems += checks.job_alarms(results.result())

    def lasting_alarms(self):
        """Return the alarms that would go off if everything stayed as it is for half an hour."""
        return [*checks.job_alarms([self.check_jobs()]), *checks.firing_alerts([self.scrape()] * 30)]


def play(app, take_steps=None, *, is_busy=False):
    """
    Return all problems, each with the name of its step. The scenario ends early if a step cannot be completed.

    `is_busy` says that the machine has other work, too. Runs that are late are no problem then. `take_steps`
    replaces the steps.
    """
    problems = []

    @contextmanager
    def step(name):
        began, found = time.monotonic(), []
        try:
            yield found
        except AssertionError as error:
            found.append(f"cannot go on: {error}")
            raise
        finally:
            problems.extend(f"{name}: {problem}" for problem in found)
            print(f"{app.name}: {name}, {time.monotonic() - began:.1f} s", *found, sep="\n    ", flush=True)

    try:
        (take_steps or _take_steps)(app, step, is_busy)
    except AssertionError:
        if not problems:
            raise
    return problems


def _take_steps(app, step, is_busy):
    usual = f"{app.usual}|{LATE_RUN}" if is_busy else app.usual

    def disturbances(usual):
        lines = [line for host in app.all_hosts for line in host.new_lines()]
        return [*checks.failed_requests(app.take_requests()), *checks.unusual_lines(lines, usual)]

    with step("start"):
        app.start()
        monitor = Monitor(app)

    levels = []
    for number in (1, 2):
        with step(f"steady traffic and burst {number}") as found:
            with monitor.watching(found):
                found += app.steady_traffic() or ()
                found += app.burst() or ()
            levels.append(app.levels())
            found += disturbances(usual)
    with step("levels") as found:
        processes, deadline = sum(host.usage()[0] for host in app.hosts), time.monotonic() + SETTLING_S
        while any(checks.growth(*levels, processes)) and time.monotonic() < deadline:
            levels[1] = app.levels()
        print(*levels, sep="\n")
        found += checks.growth(*levels, processes)
    with step("planned runs") as found:
        found += app.check_runs(is_busy=is_busy)

    # A deployment must go unnoticed. A fault may cost requests and cause warnings, until the application has recovered.
    for name, action, is_fault in (
        ("deployment", lambda: app.deploy(app.second), False),
        ("rollback", lambda: app.deploy(app.first), False),
        ("killed worker", app.kill_worker, True),
        ("host killed during a run", app.kill_during_run, True),
        ("maintenance of the store", app.maintain_store, True),
    ):
        with step(name) as found:
            found += action() or ()
            found += app.recover() or ()
            seen = disturbances(f"{usual}|{app.planned}")
            found += [] if is_fault else seen
            found += monitor.lasting_alarms()

    with step("planned runs after the faults") as found:
        found += app.check_runs(is_busy=is_busy)
    with step("data") as found:
        found += app.check_data()
        found += checks.shared_locks(host.log() for host in app.all_hosts)
