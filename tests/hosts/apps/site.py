"""The parts of a site that all three applications have: hosts, and the outside service that they call."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from tests.support.subprocesses import programs
from tests.support.subprocesses.processes import is_alive
from tests.support.waiting import PATIENCE_S


def environment(**variables):
    """Return the variables of a host: this code and its programs, and no settings of the user who runs the tests."""
    kept = {
        name: value
        for name, value in programs.environment().items()
        if not name.startswith(("ZKCOORD_", "PG", "DJANGO_")) and not name.lower().endswith("_proxy")
    }
    path = f"{Path(sys.executable).parent}{os.pathsep}{kept['PATH']}"
    return {**kept, "PATH": path, "PYTHONUNBUFFERED": "1", **variables}


class Host:
    """One container: a main process with all its descendants, and their log."""

    def __init__(self, name, command, release, variables, port=None):
        self.name = name
        self.port = port
        home = release.parent / name
        home.mkdir()
        self._log = home / "log"
        self._lines_read = 0
        with self._log.open("w") as log:
            self.process = programs.start(
                command,
                cwd=release,
                env={**variables, "HOME": str(home), "XDG_RUNTIME_DIR": f"{programs.CWD}/../{name}"},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def log(self):
        return self._log.read_text(errors="replace")

    def new_lines(self):
        """Return the complete lines that were logged since the last call."""
        lines = self.log().split("\n")[self._lines_read : -1]
        self._lines_read += len(lines)
        return [f"{self.name}: {line}" for line in lines]

    def pids(self):
        found = [self.process.pid] if self.process.poll() is None else []
        for pid in found:
            with suppress(OSError):  # The process or one of its threads has ended meanwhile.
                for children in Path(f"/proc/{pid}/task").glob("*/children"):
                    with suppress(OSError):
                        found += map(int, children.read_text().split())
        return list(filter(is_alive, found))

    def usage(self):
        """Return the processes, the threads and the resident memory in MB."""
        processes = threads = memory_kb = 0
        for pid in self.pids():
            with suppress(OSError, KeyError):
                status = dict(
                    line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines()
                )
                memory_kb += int(status["VmRSS"].split()[0])
                threads += int(status["Threads"])
                processes += 1
        return processes, threads, memory_kb / 1024

    def wait_for_exit(self):
        """Return the exit code after a TERM, or None if the host hangs."""
        with suppress(subprocess.TimeoutExpired):
            return self.process.wait(PATIENCE_S)

    def kill(self):
        """Kill all processes at once, as a power failure does."""
        pids = self.pids()
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
        self.process.wait()


class Service(ThreadingHTTPServer):
    """
    An HTTP service on the loopback interface. A context manager.

    `answer` gets the path and the query's parameters, on a thread for each connection. It returns the body, or None
    for the status 409.
    """

    request_queue_size = 1024

    def __init__(self, answer):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.answer = answer
        self.url = f"http://127.0.0.1:{self.server_port}"

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1
    disable_nagle_algorithm = True

    def do_GET(self):
        url = urlsplit(self.path)
        body = self.server.answer(url.path, **dict(parse_qsl(url.query)))
        self.send_response(409 if body is None else 200)
        self.send_header("Content-Length", str(len(body or "")))
        self.end_headers()
        self.wfile.write((body or "").encode())

    do_POST = do_GET

    def handle(self):
        with suppress(ConnectionError):  # The client was killed or cancelled.
            super().handle()

    def finish(self):
        with suppress(ConnectionError):
            super().finish()

    def log_message(self, *_):
        pass
