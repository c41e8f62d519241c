"""The real ZooKeeper of the tests; the code is `zkcoord.testing`'s. As a program: which one would be used?"""

import atexit
import os
import socket
import sys
from functools import cache

from zkcoord.testing import find
from zkcoord.testing.find import (
    DEFAULT_DOCKER_HOST,
    IMAGE,
    DockerServer,
    ExternalServer,
    is_real_required,
    ping_docker,
)
from zkcoord.testing.installed import (
    TICK_TIME_MS,
    ZooKeeperServer,
    find_classpath,
    find_java,
)
from zkcoord.testing.probe import (
    NoZooKeeperError,
    PortTakenError,
    Server,
    ServerStartError,
    first_address,
    four_letter,
    parse_mntr,
    wait_until_ready,
)

__all__ = [
    "DEFAULT_DOCKER_HOST",
    "IMAGE",
    "TICK_TIME_MS",
    "DockerServer",
    "ExternalServer",
    "NoZooKeeperError",
    "PortTakenError",
    "Server",
    "ServerStartError",
    "ZooKeeperServer",
    "find_classpath",
    "find_java",
    "find_zookeeper",
    "first_address",
    "four_letter",
    "free_port",
    "is_real_required",
    "parse_mntr",
    "ping_docker",
    "wait_until_ready",
]

#: With this variable, a process does not wait for Docker to fail as it has for its parent.
DOCKER_HAS_FAILED = "ZKCOORD_TEST_NO_DOCKER"

#: Options of the JVM that save processor time where many tests start servers.
THRIFTY = (
    "-Dzookeeper.forceSync=no",  # what it wrote outlives a kill all the same; no test cuts its power
    "-Dzookeeper.nio.numWorkerThreads=0",  # the thread that selects also reads and writes
    "-XX:-UsePerfData",
)


def find_zookeeper() -> Server:
    """
    Return the servers in ``ZKCOORD_TEST_HOSTS``, else an installed one, else a container. Call its `start` before use.

    Unlike users' tests, ours prefer the installed one: many need it anyway, and it takes no download.
    """
    try:
        return find.find_zookeeper(docker_answers=lambda: False)
    except NoZooKeeperError:
        if DOCKER_HAS_FAILED in os.environ:
            raise NoZooKeeperError("no ZooKeeper is installed, and Docker brings none") from None
        if not ping_docker():
            raise
    return _started_container()


@cache
def _started_container() -> Server:
    """It starts here already, since nothing else shows whether the tests must take the embedded server."""
    print(f"zkcoord: Docker starts {IMAGE}; to pull it for the first time can take minutes", flush=True)
    try:
        server = DockerServer().start()
    except (NoZooKeeperError, ServerStartError) as error:
        os.environ[DOCKER_HAS_FAILED] = "1"
        print(f"zkcoord: {error}", flush=True)
        return find_zookeeper()
    atexit.register(server.stop)
    return server


def free_port() -> int:
    """
    Return a loopback port that refuses connections until a server binds it with ``SO_REUSEADDR``.

    It stays reserved until this process ends, so no other test gets it while that server starts or is down. Only Linux
    allows this.
    """
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        port: int = reserved.getsockname()[1]
        if sys.platform == "linux":
            reserved.detach()
    return port


def main() -> int:
    """Say which real ZooKeeper would be used; exit code 1 when there is none. The set-up scripts ask this."""
    try:
        print(f"zkcoord: using {find_zookeeper().description}")
    except NoZooKeeperError as error:
        print(f"zkcoord: {error}")
        return 1
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
