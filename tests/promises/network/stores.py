"""Real servers, each on a host of its own and on its default port."""

import shutil
import signal
import time
from contextlib import contextmanager

from tests.promises.network import clients
from tests.support.servers.databases import START_S, NoServerError
from tests.support.servers.zookeeper import THRIFTY
from tests.support.waiting import wait_until
from zkcoord.testing.installed import JVM_FLAGS, find_classpath, find_java

#: When Redis gives a master up. Its defaults of 15 and 30 s would only make the run longer.
DOWN_AFTER_MS = 5000


def probe_until(condition):
    """Like `wait_until`, with longer pauses, since each probe starts a program."""
    return wait_until(lambda: condition() or time.sleep(0.1), START_S)


class Store:
    """
    A store that serves once it is made.

    Attributes:
        lock: the name of its lock class.
        clients: the ways to connect to it.
        hosts: the servers that clients list. The first is the primary.
        keeps_locks: whether a failover keeps all locks, so that exclusion is promised throughout.
        has_standby: if not, clients cannot know the successor's address in advance.
        most_clients: how many kinds of client may share a cell and leave two slow cores time to spare.
    """

    keeps_locks = True
    has_standby = True
    most_clients = 5

    def fail_over(self):
        """Return the successor of the dead primary as soon as it serves."""
        raise NotImplementedError


class ZooKeeper(Store):
    """An ensemble of three, with the timeouts of ZooKeeper's sample configuration."""

    lock, clients = "ZkLock", clients.ZOOKEEPER

    def __init__(self, network):
        java, classpath = find_java(), find_classpath()
        if not (java and classpath):
            raise NoServerError("ZooKeeper is not installed")
        self.hosts = [network.add(f"zk-{number}") for number in (1, 2, 3)]
        lines = [
            "tickTime=2000",
            "initLimit=10",
            "syncLimit=5",
            "clientPort=2181",
            "admin.enableServer=false",
        ]
        lines += [f"server.{number}={host.address}:2888:3888" for number, host in enumerate(self.hosts, 1)]
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        for number, host in enumerate(self.hosts, 1):
            (host.directory / "myid").write_text(str(number))
            (host.directory / "zoo.cfg").write_text("\n".join([*lines, f"dataDir={host.directory}"]))
            host.start(java, *JVM_FLAGS, *THRIFTY, "-cp", classpath, main, "zoo.cfg")
        probe_until(lambda: all("Mode:" in self._state(host) for host in self.hosts))
        self.hosts.sort(key=self._leads, reverse=True)

    def fail_over(self):
        return probe_until(lambda: next(filter(self._leads, self.hosts[1:]), None))

    def _leads(self, host):
        return "Mode: leader" in self._state(host)

    def _state(self, host):
        ask = "exec 3<>/dev/tcp/127.0.0.1/2181 && echo srvr >&3 && timeout 3 cat <&3"
        return host.run("bash", "-c", ask, check=False)


def ask_redis(host, command, port=6379):
    return host.run("redis-cli", "-p", port, *command.split(), check=False)


def start_redis(host, *options):
    host.start("redis-server", "--protected-mode", "no", "--repl-diskless-sync-delay", 0, *options)
    probe_until(lambda: ask_redis(host, "ping") == "PONG")


class Sentinel(Store):
    """A master and two replicas. Each host also runs a Sentinel, so the first one dies with the master."""

    lock, clients = "RedisLock", clients.SENTINEL
    keeps_locks = False

    def __init__(self, network):
        master, *replicas = self.hosts = [network.add(f"redis-{number}") for number in (1, 2, 3)]
        start_redis(master)
        for host in replicas:
            start_redis(host, "--replicaof", master.address, 6379)
        probe_until(lambda: ask_redis(master, "info replication").count("state=online") == 2)
        for host in self.hosts:
            (host.directory / "sentinel.conf").write_text(
                f"sentinel monitor main {master.address} 6379 2\n"
                f"sentinel down-after-milliseconds main {DOWN_AFTER_MS}\n"
                f"sentinel failover-timeout main {DOWN_AFTER_MS}\n"  # repeats a split vote soon
            )
            host.start("redis-server", "sentinel.conf", "--sentinel", "--protected-mode", "no")
        probe_until(lambda: all("num-other-sentinels\n2" in self._ask(host, "master") for host in replicas))

    def fail_over(self):
        return probe_until(self._agreed_successor)

    def _agreed_successor(self):
        named = {self._ask(host, "get-master-addr-by-name") for host in self.hosts[1:]}
        return next((host for host in self.hosts[1:] if named == {f"{host.address}\n6379"}), None)

    def _ask(self, host, what):
        return ask_redis(host, f"sentinel {what} main", 26379)


class Cluster(Store):
    """Three masters, and a replica of the first."""

    lock, clients = "RedisLock", clients.CLUSTER
    keeps_locks = False

    def __init__(self, network):
        *masters, replica = self.hosts = [network.add(f"redis-{number}") for number in (1, 2, 3, 4)]
        for host in self.hosts:
            start_redis(host, "--cluster-enabled", "yes", "--cluster-node-timeout", DOWN_AFTER_MS)
        nodes = [f"{host.address}:6379" for host in masters]
        replica.run("redis-cli", "--cluster", "create", *nodes, "--cluster-yes")
        for host in masters:
            ask_redis(replica, f"cluster meet {host.address} 6379")
        first = ask_redis(masters[0], "cluster myid")
        probe_until(lambda: ask_redis(replica, f"cluster replicate {first}") == "OK")
        probe_until(lambda: "master_link_status:up" in ask_redis(replica, "info replication"))
        probe_until(lambda: all(self._serves(host, replicas=1) for host in self.hosts))

    def fail_over(self):
        probe_until(lambda: all(self._serves(host, replicas=0) for host in self.hosts[1:]))
        return self.hosts[-1]

    def _serves(self, host, replicas):
        known = ask_redis(host, "cluster nodes").count("slave")
        return known == replicas and "cluster_state:ok" in ask_redis(host, "cluster info")


class Postgres(Store):
    """A primary with a synchronous standby, which is promoted at once."""

    lock, clients = "SqlLock", clients.POSTGRES
    most_clients = 3  # each login starts a process

    def __init__(self, network):
        primary, standby = self.hosts = [network.add("db-1"), network.add("db-2")]
        self._started = {}
        for host in self.hosts:
            shutil.chown(host.directory, "postgres")
        primary.run(*"initdb -D data -A trust --no-sync --locale=C -E UTF8".split(), user="postgres")
        rules = "host all all all trust\nhost replication all all trust\n"
        (primary.directory / "data" / "pg_hba.conf").write_text(rules)
        self._start(primary, "--synchronous_standby_names=*")
        standby.run(*"pg_basebackup -D data -R --no-sync -c fast -h db-1".split(), user="postgres")
        self._start(standby)
        probe_until(lambda: self.ask(primary, "SELECT sync_state FROM pg_stat_replication") == "sync")

    def fail_over(self):
        assert "t" == self.ask(self.hosts[1], "SELECT pg_promote()")
        return self.hosts[1]

    @contextmanager
    def frozen(self, host):
        """Stop the processes that answer logins and statements."""
        postmaster = (host.directory / "data" / "postmaster.pid").read_text().split()[0]
        sessions = (
            "SELECT pid FROM pg_stat_activity WHERE client_addr IS NOT NULL AND pid <> pg_backend_pid()"
        )
        pids = [postmaster, *self.ask(host, sessions).split()]
        try:
            host.run("kill", "-STOP", *pids)
            yield
        finally:
            host.run("kill", "-CONT", *pids, check=False)
            self._started[host].send_signal(signal.SIGCONT)  # nsenter stops when its child does

    def _start(self, host, *options):
        options += ("--listen_addresses=*", "--unix_socket_directories=", "--fsync=off")
        options += ("--max_connections=500",)  # also for those that the clients have abandoned
        options += ("--dynamic_shared_memory_type=sysv",)  # a crash would leave files in /dev/shm
        self._started[host] = host.start("postgres", "-D", "data", *options, user="postgres")
        probe_until(lambda: self.ask(host, "SELECT 1"))

    def ask(self, host, statement):
        return host.run("psql", "-h", "127.0.0.1", "-U", "postgres", "-XAtc", statement, check=False)


class MariaDb(Store):
    """One server. Its successor is another host with the same disk."""

    lock, clients = "SqlLock", clients.MARIADB
    has_standby = False

    def __init__(self, network):
        host, self._spare = network.add("db-1"), network.add("db-2")
        self.hosts = [host]
        self._data = host.directory / "data"
        self._options = ["--no-defaults", f"--datadir={self._data}", f"--tmpdir={host.directory}"]
        self._options += ["--user=root", "--skip-name-resolve", "--innodb-log-file-size=8M"]
        host.run("mariadb-install-db", *self._options, "--skip-test-db")
        self.start(host)
        assert self._ask(host, "CREATE DATABASE shop; CREATE USER app; GRANT ALL ON shop.* TO app; SELECT 1")

    def fail_over(self):
        self.start(self._spare)
        return self._spare

    def start(self, host):
        no_fsync = "--innodb-flush-log-at-trx-commit=2"  # the page cache outlives these hosts
        host.start("mariadbd", *self._options, no_fsync, "--max-connections=500", "--socket=socket")
        probe_until(lambda: self._ask(host, "SELECT 1"))

    def _ask(self, host, statements):
        login = ["--no-defaults", "--user=root", f"--socket={self._data}/socket"]
        return host.run("mariadb", *login, "-e", statements, check=False)


STORES = {
    "zookeeper": ZooKeeper,
    "sentinel": Sentinel,
    "cluster": Cluster,
    "postgres": Postgres,
    "mariadb": MariaDb,
}
