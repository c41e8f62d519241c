"""
A stand-in for Docker's engine: as much of its HTTP API as testcontainers needs to run ZooKeeper and its reaper.

ZooKeeper's "container" is the embedded server. The reaper's answers one client, and then removes only itself.
"""

import json
import socket
import threading
import uuid
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from tests.support.servers.zookeeper import first_address, free_port
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord.server import EmbeddedServer

NO_PULL = "toomanyrequests: the limit of pulls\nis reached"
LOG = b"It has Started!\n"  # testcontainers waits for the reaper to say so


class Engine(ThreadingHTTPServer):
    """
    It listens on loopback; a context manager.

    Attributes:
        fault: "", or what goes wrong: any "pull", or ZooKeeper's "start", or it stays "silent".
        images: those that it has.
        pulls: the images that it was asked to pull.
        created: the settings of each container that it has made.
        containers: those that exist, by id, as Docker describes them.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"tcp://127.0.0.1:{self.server_port}"
        self.fault, self.images, self.pulls, self.created, self.containers = "", set(), [], [], {}
        self._running = ExitStack()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()
        self._running.close()

    def answer(self, method, path, query, body):
        """Return the status, and bytes or what JSON can hold."""
        match method, *path:
            case "GET", "_ping" | "version":
                return 200, {"ApiVersion": "1.44"}
            case "POST", "images", "create":
                self.pulls.append(f"{query['fromImage'][0]}:{query['tag'][0]}")
                if self.fault == "pull":
                    return 500, {"message": NO_PULL}
                self.images.add(self.pulls[-1])
                return 200, {}
            case "GET", "images", *name, "json":
                return (200, {"Id": "image"}) if "/".join(name) in self.images else _no_image()
            case "POST", "containers", "create":
                return self._create(json.loads(body))
            case "GET", "containers", "json":
                wanted = json.loads(query["filters"][0])["id"]
                return 200, [self.containers[key] for key in wanted]
            case "GET", "containers", key, "json":
                return 200, self.containers[key]
            case "GET", "containers", _, "logs":
                return 200, LOG if query["stdout"] == ["1"] else b""
            case "POST", "containers", key, "start":
                return self._start(self.containers[key])
            case "DELETE", "containers", key:
                self.containers.pop(key, None)
                return 204, b""
        return 501, {"message": f"the stand-in does not know {method} {path}"}

    def _create(self, settings):
        if settings["Image"] not in self.images:
            return _no_image()
        key = uuid.uuid4().hex
        self.created.append(settings)
        # With a terminal, a log has no frames.
        self.containers[key] = {
            "Id": key,
            "Config": {**settings, "Tty": True},
            "State": {"Status": "created"},
        }
        return 201, {"Id": key}

    def _start(self, container):
        if "ryuk" in container["Config"]["Image"]:
            listener = self._running.enter_context(socket.create_server(("127.0.0.1", 0)))
            port = listener.getsockname()[1]
            self._running.callback(in_thread(self._reap, listener, container["Id"]).result, PATIENCE_S)
        elif self.fault == "start":
            return 500, {"message": "no space left on device"}
        elif self.fault == "silent":
            port = free_port()
        else:
            port = first_address(self._running.enter_context(EmbeddedServer()).hosts)[1]
        published = {inner: [{"HostPort": str(port)}] for inner in container["Config"]["ExposedPorts"]}
        container.update(State={"Status": "running"}, NetworkSettings={"Ports": published})
        return 204, b""

    def _reap(self, listener, key):
        with listener.accept()[0] as client, client.makefile("rb") as filters, suppress(ConnectionError):
            for _ in filters:
                client.sendall(b"ACK\n")
        self.containers.pop(key, None)


def _no_image():
    return 404, {"message": "No such image"}


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url = urlsplit(self.path)
        path = url.path.removeprefix("/v1.44").split("/")[1:]
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, result = self.server.answer(self.command, path, parse_qs(url.query), body)
        data = result if isinstance(result, bytes) else json.dumps(result).encode()
        head = f"HTTP/1.0 {status} -\r\nContent-Length: {len(data)}\r\n\r\n"
        self.wfile.write(head.encode() + data)

    do_POST = do_DELETE = do_GET
