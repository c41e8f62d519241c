"""
Hosts made of Linux namespaces. Each has one link, to a router that is such a host too.

Nothing is added to the machine's own network, and no host has a default route or DNS. A host's first process waits for
the end of a pipe, and the kernel kills the others when it exits. So even a test that is killed leaves nothing running.
"""

import os
import re
import shutil
import socket
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from subprocess import PIPE

from tests.support.servers.databases import NoServerError, find_program
from tests.support.subprocesses import programs

SUBNETS = "10.77.0.0/16"
PACKAGES = {"ip": "iproute2", "nft": "nftables", "unshare": "util-linux", "sysctl": "procps"}
UNSHARE = ["unshare", "--net", "--ipc", "--pid", "--fork", "--mount-proc"]
INIT = "mount --bind hosts /etc/hosts && mount --bind nsswitch.conf /etc/nsswitch.conf && echo up && exec cat"


def missing():
    """Return what this machine lacks to make hosts."""
    if sys.platform != "linux":
        return ["Linux"]
    lacks = [package for program, package in PACKAGES.items() if not find_program(program)]
    if os.geteuid() != 0:
        lacks.insert(0, "root")
    if not lacks and (tried := programs.run([*UNSHARE, "true"])).returncode:
        lacks.append(f"the privilege to create namespaces ({tried.stderr.strip()})")
    return lacks


class Host:
    """A machine with its own network stack and processes. Its `directory` outlives it, like a disk."""

    def __init__(self, root, name, number):
        self.name, self.link = name, f"link{number}"
        self.address, self.gateway = f"10.77.{number}.2", f"10.77.{number}.1"
        self.directory = root / name
        self.directory.mkdir()
        self.directory.chmod(0o755)
        self.log = self.directory / "output.log"
        self.forgotten_ports = range(0)
        self._processes = ExitStack()

    @property
    def is_on(self):
        return self.init.poll() is None

    def power_on(self):
        command = [*UNSHARE, "sh", "-c", INIT]
        self.init = programs.start(command, stdin=PIPE, stdout=PIPE, cwd=self.directory.parent)
        self._processes.enter_context(self.init)
        assert b"up\n" == self.init.stdout.readline(), f"{self.name} has no namespaces"
        self.ip("link set lo up")

    def power_off(self):
        self.init.stdin.close()
        self._processes.close()

    def run(self, *words, user=None, check=True, **options):
        """Run a program on this host, and return its output."""
        done = programs.run(self._inside(words, user), **options)
        assert not (check and done.returncode), f"{words}: exit code {done.returncode}\n{done.stderr}"
        return done.stdout.strip()

    def start(self, *words, user=None):
        """Start a program that runs as long as the host, and writes to its `log`."""
        with self.log.open("a") as log:
            # Linux shares the CPU by session, so a crowd of clients does not starve its server.
            process = programs.start(
                self._inside(words, user), stdout=log, stderr=log, start_new_session=True
            )
        return self._processes.enter_context(process)

    def ip(self, *commands, **options):
        self.run("ip", "-batch", "-", input="".join(f"{command}\n" for command in commands), **options)

    def _inside(self, words, user):
        name, *arguments = map(str, words)
        if not (program := find_program(name)):
            raise NoServerError(f"{name} is not installed")
        assert self.is_on, f"{self.name} is off"
        pid = self.init.pid
        spaces = [f"--target={pid}", "--net", "--ipc", "--mount", f"--pid=/proc/{pid}/ns/pid_for_children"]
        as_user = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"] if user else []
        return ["nsenter", *spaces, "env", f"--chdir={self.directory}", *as_user, program, *arguments]


class Network:
    """The hosts, their names, and what the router does to their packets. `new_network` makes one."""

    def __init__(self, root, cleanup):
        self._root, self._cleanup = root, cleanup
        self.hosts = []
        self._addresses = {socket.gethostname(): "127.0.0.1"}
        (root / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        (root / "hosts").touch()
        self.point("localhost", "127.0.0.1")
        self._router = Host(root, "router", 0)
        self._router.power_on()
        cleanup.callback(self._router.power_off)
        self._router.run("sysctl", "net.ipv4.ip_forward=1")
        self._router.ip(f"route add blackhole {SUBNETS}")  # or it would report a dead host as unreachable
        self._nft("add table ip net; add chain ip net faults { type filter hook forward priority 0; }")

    def add(self, name):
        """Return a new host, which runs."""
        host = Host(self._root, name, len(self.hosts) + 1)
        self.hosts.append(host)
        self.point(name, host.address)
        self._cleanup.callback(host.power_off)
        self.boot(host)
        return host

    def boot(self, host):
        host.power_on()
        # The router cannot see the host's process, so it gets the namespace as an open file.
        with open(f"/proc/{host.init.pid}/ns/net") as space:
            self._router.ip(
                f"link add {host.link} type veth peer name eth0 netns /proc/self/fd/{space.fileno()}",
                f"link set {host.link} up",
                f"address add {host.gateway}/24 dev {host.link}",
                pass_fds=[space.fileno()],
            )
        host.ip(
            "link set eth0 up",
            f"address add {host.address}/24 dev eth0",
            f"route add {SUBNETS} via {host.gateway}",
        )

    def crash(self, host):
        """Kill a host. Its link goes first, so that no peer sees a connection close."""
        self._router.ip(f"link delete {host.link}")
        host.power_off()

    def point(self, name, address):
        """Let a name resolve to this address on all hosts."""
        self._addresses[name] = address
        with (self._root / "hosts").open("r+") as file:  # in place, so that no lookup finds it empty
            file.write("".join(f"{address:15} {name}\n" for name, address in self._addresses.items()))

    def drop(self, host, percent=100):
        """Drop this share of the packets from and to a host."""
        chosen = f"numgen random mod 100 <= {percent - 1}"
        self._drop(f"iifname {host.link} {chosen}", f"oifname {host.link} {chosen}")

    def forget_connections(self, host):
        """Drop all packets of the connections that a host has opened so far. New ones get lower ports, and work."""
        first = int(host.run("sysctl", "-n", "net.ipv4.ip_local_port_range").split()[0])
        host.run("sysctl", f"net.ipv4.ip_local_port_range={first // 2} {first - 1}")
        host.forgotten_ports = range(first, 2**16)
        self._drop(f"iifname {host.link} tcp sport >= {first}", f"oifname {host.link} tcp dport >= {first}")

    def dropped(self):
        """Return how many packets `drop` and `forget_connections` have cost since the last `heal`."""
        return sum(map(int, re.findall(r"packets (\d+)", self._nft("list chain ip net faults"))))

    def heal(self):
        self._nft("flush chain ip net faults")

    def _drop(self, *matches):
        self._nft(";".join(f"add rule ip net faults {match} counter drop" for match in matches))

    def _nft(self, commands):
        return self._router.run("nft", commands)


@contextmanager
def new_network():
    """Yield a network without hosts. After an error, their logs are kept."""
    with tempfile.TemporaryDirectory(prefix="zkcoord-network-") as root, ExitStack() as cleanup:
        os.chmod(root, 0o755)  # PostgreSQL runs as another user
        try:
            yield Network(Path(root), cleanup)
        except Exception as error:
            kept = tempfile.mkdtemp(prefix="zkcoord-network-logs-")
            for log in Path(root).glob("*/*.log"):
                shutil.copy(log, f"{kept}/{log.parent.name}-{log.name}")
            error.add_note(f"the hosts' logs are in {kept}")
            raise
