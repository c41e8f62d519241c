"""
Redis, PostgreSQL with pgbouncer and Pgpool-II, and MariaDB as Debian installs them.

Each on a free port of the loopback interface, with its data in a folder of its own. Under root they run as the user
that their package has made, since PostgreSQL refuses root.
"""

import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tests.support.servers.zookeeper import free_port
from tests.support.waiting import wait_until
from zkcoord.testing.installed import scratch_parent

if sys.platform != "win32":
    import pwd

#: Most seconds for a start. Long: the machine may have much else to do.
START_S = 120.0

#: Newer Debian and Ubuntu packages have this AppArmor profile. It allows file locks in /tmp, but not in shared memory.
MARIADB_PROFILE = Path("/etc/apparmor.d/mariadbd")


class NoServerError(Exception):
    """The server is not installed here."""


class Database:
    """
    One server; a context manager. `start` and `kill` may be called again, on the same port and data.

    Attributes:
        programs: the first of these that is installed is the server.
        user: as whom to run if we are root.
        program: the server's path.
    """

    programs: tuple[str, ...]
    user: str | None = None

    def __init__(self) -> None:
        self.program = next(filter(None, map(find_program, self.programs)), "")
        if not self.program:
            raise NoServerError(f"{self.programs[0]} is not installed")
        self.port = free_port()
        self.process: subprocess.Popen[bytes] | None = None
        self.folder = Path(tempfile.mkdtemp(prefix="zkcoord-", dir=self.parent_folder()))
        if self.is_other_user:
            shutil.chown(self.folder, self.user)
        self.environment: dict[str, str] = {}

    @property
    def is_other_user(self) -> bool:
        """Whether it runs as somebody else."""
        return (
            os.getuid() == 0
            and self.user is not None
            and self.user in (one.pw_name for one in pwd.getpwall())
        )

    def parent_folder(self) -> Path | None:
        """Return where to keep its data; None = with the temporary files."""
        return scratch_parent()

    def command(self) -> list[str]:
        """Return how to start it."""
        raise NotImplementedError

    def prepare(self) -> None:
        """Make what it needs before its first start."""

    def is_ready(self) -> bool:
        """Whether it takes connections."""
        try:
            socket.create_connection(("127.0.0.1", self.port), 1.0).close()
        except OSError:
            return False
        return True

    def run(self, command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        """Start a program of the server's."""
        with (self.folder / "log").open("ab") as log:
            return subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.folder,
                user=self.user if self.is_other_user else None,
                group=pwd.getpwnam(self.user).pw_gid if self.is_other_user and self.user else None,
                extra_groups=[] if self.is_other_user else None,
                env={**os.environ, **self.environment, "HOME": str(self.folder)},
                **options,
            )

    def start(self) -> None:
        """Start it, and wait until it takes connections."""
        self.process = self.run(self.command())
        give_up = time.monotonic() + START_S
        while not self.is_ready():
            if self.process.poll() is not None or time.monotonic() > give_up:
                self.kill()
                raise AssertionError(
                    f"{self.program} did not start:\n{(self.folder / 'log').read_text()[-2000:]}"
                )
            time.sleep(0.02)

    def signal(self, number: int) -> None:
        """Send it a signal."""
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """End it at once."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def __enter__(self) -> Self:
        self.prepare()
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.kill()
        shutil.rmtree(self.folder, ignore_errors=True)


class Redis(Database):
    """A Redis or Valkey server; takes more arguments for it."""

    programs = ("redis-server", "valkey-server")

    def __init__(self, *arguments: str) -> None:
        super().__init__()
        self.arguments = arguments

    def command(self) -> list[str]:
        where = ["--port", str(self.port), "--bind", "127.0.0.1", "--dir", str(self.folder)]
        return [
            self.program,
            *where,
            "--save",
            "",
            "--appendonly",
            "yes",
            "--appendfsync",
            "no",
            *self.arguments,
        ]

    def is_ready(self) -> bool:
        import redis

        try:
            return bool(self.client(socket_timeout=2).ping())
        except redis.RedisError:
            return False

    def client(self, **options: Any) -> Any:
        import redis

        return redis.Redis(host="127.0.0.1", port=self.port, **options)


class Sentinel(Redis):
    """A Redis Sentinel; takes the lines of its configuration."""

    def command(self) -> list[str]:
        (self.folder / "conf").write_text("\n".join(self.arguments) + "\n")
        return [self.program, "conf", "--sentinel", "--bind", "127.0.0.1", "--port", str(self.port)]


class Postgres(Database):
    """A PostgreSQL server; its one user needs no password."""

    programs = ("postgres",)
    user = "postgres"

    def prepare(self) -> None:
        initdb = Path(self.program).resolve().with_name("initdb")
        made = self.run(
            [
                str(initdb),
                "-D",
                "data",
                "-A",
                "trust",
                "-U",
                "postgres",
                "--no-sync",
                "--locale=C",
                "-E",
                "UTF8",
            ]
        )
        assert 0 == made.wait(START_S), (self.folder / "log").read_text()

    def command(self) -> list[str]:
        settings = {
            "listen_addresses": "127.0.0.1",
            "unix_socket_directories": "",
            "fsync": "off",
            "shared_buffers": "8MB",
            "max_connections": "200",
            "max_prepared_transactions": "2",
        }
        more = [text for name, value in settings.items() for text in ("-c", f"{name}={value}")]
        return [str(Path(self.program).resolve()), "-D", "data", "-p", str(self.port), *more]

    def is_ready(self, **options: Any) -> bool:
        import psycopg

        try:
            self.connect(connect_timeout=2, **options).close()
        except psycopg.OperationalError:
            return False
        return True

    def kill(self) -> None:
        """Have it end at once, with all its processes."""
        if self.process is not None:
            self.process.send_signal(3)  # "immediate shutdown": KILL would leave its children
            try:
                self.process.wait(START_S)
            finally:
                self.process.kill()
                self.process = None

    def connect(self, port: int | None = None, **options: Any) -> Any:
        import psycopg

        where = {"host": "127.0.0.1", "port": port or self.port, "user": "postgres", "dbname": "postgres"}
        return psycopg.connect(**{**where, **options})


class Standby(Postgres):
    """A standby of a PostgreSQL server, which commits nothing before this has it."""

    def __init__(self, master: Postgres) -> None:
        super().__init__()
        self._master = master

    def prepare(self) -> None:
        program = str(Path(self.program).resolve().with_name("pg_basebackup"))
        where = ["-h", "127.0.0.1", "-p", str(self._master.port), "-U", "postgres", "-D", "data"]
        copied = self.run([program, *where, "--write-recovery-conf", "--checkpoint=fast", "--no-sync"])
        assert 0 == copied.wait(START_S), (self.folder / "log").read_text()

    def start(self) -> None:
        """Start it, and have the master wait for it from now on."""
        super().start()
        with self._master.connect(autocommit=True) as connection:
            connection.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
            connection.execute("SELECT pg_reload_conf()")
            states = "SELECT sync_state FROM pg_stat_replication"
            wait_until(lambda: ("sync",) == connection.execute(states).fetchone())

    def promote(self) -> None:
        """Make it a master."""
        with self.connect(autocommit=True) as connection:
            connection.execute("SELECT pg_promote()")


class LaggingStandby(Standby):
    """A standby that shows each commit an hour late. Its master does not wait for it."""

    def command(self) -> list[str]:
        return [*super().command(), "-c", "recovery_min_apply_delay=1h"]

    def start(self) -> None:
        Postgres.start(self)


class Pgpool(Database):
    """Pgpool-II before a master and its standby, which gets all reads that may be balanced."""

    programs = ("pgpool",)
    user = "postgres"

    def __init__(self, master: Postgres, standby: Standby) -> None:
        super().__init__()
        self._nodes = master, standby

    def prepare(self) -> None:
        settings: dict[str, object] = {
            "backend_clustering_mode": "streaming_replication",
            "listen_addresses": "127.0.0.1",
            "port": self.port,
            "pcp_listen_addresses": "",
            "pcp_port": free_port(),
            "pid_file_name": self.folder / "pid",
            "pool_passwd": "",
            "sr_check_user": "postgres",
            "num_init_children": 16,
            **dict.fromkeys(
                ("socket_dir", "unix_socket_directories", "pcp_socket_dir", "logdir"), self.folder
            ),
        }
        for at, node in enumerate(self._nodes):
            settings |= {
                f"backend_hostname{at}": "127.0.0.1",
                f"backend_port{at}": node.port,
                f"backend_weight{at}": at,
            }
        (self.folder / "conf").write_text(
            "".join(f"{name} = '{value}'\n" for name, value in settings.items())
        )
        (self.folder / "pcp").touch()

    def command(self) -> list[str]:
        return [self.program, "-n", "-f", f"{self.folder}/conf", "-F", f"{self.folder}/pcp"]

    def is_ready(self) -> bool:
        return self._nodes[0].is_ready(port=self.port)

    kill = Postgres.kill  # type: ignore[assignment]

    def connect(self, **options: Any) -> Any:
        return self._nodes[0].connect(self.port, **options)


class PgBouncer(Database):
    """pgbouncer in transaction mode before a PostgreSQL server. ``locks`` is a second entry for the same database."""

    programs = ("pgbouncer",)
    user = "postgres"

    def __init__(self, server: Postgres) -> None:
        super().__init__()
        self._server = server

    def prepare(self) -> None:
        (self.folder / "ini").write_text(
            f"[databases]\npostgres = host=127.0.0.1 port={self._server.port} user=postgres\n"
            f"locks = host=127.0.0.1 port={self._server.port} user=postgres dbname=postgres\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\n"
            "auth_type = any\npool_mode = transaction\ndefault_pool_size = 4\n"
        )

    def command(self) -> list[str]:
        return [self.program, "ini"]

    def connect(self) -> Any:
        # What pgbouncer before 1.21 asks of every user of psycopg.
        return self._server.connect(self.port, prepare_threshold=None)


class MariaDb(Database):
    """A MariaDB or MySQL server; its one user needs no password."""

    programs = ("mariadbd", "mysqld")
    user = "mysql"

    def parent_folder(self) -> Path | None:
        return None if MARIADB_PROFILE.exists() else super().parent_folder()

    def prepare(self) -> None:
        program = find_program("mariadb-install-db") or find_program("mysql_install_db")
        assert program is not None
        made = self.run(
            [
                program,
                "--no-defaults",
                f"--datadir={self.folder}/data",
                f"--tmpdir={self.folder}",
                "--auth-root-authentication-method=normal",
                "--skip-test-db",
            ]
        )
        assert 0 == made.wait(START_S), (self.folder / "log").read_text()

    def command(self) -> list[str]:
        where = [f"--datadir={self.folder}/data", f"--port={self.port}", f"--socket={self.folder}/socket"]
        where.append(f"--tmpdir={self.folder}")  # at its start, a server deletes all temporary tables there
        fast = ["--innodb-flush-log-at-trx-commit=0", "--innodb-buffer-pool-size=16M", "--skip-name-resolve"]
        return [self.program, "--no-defaults", *where, "--bind-address=127.0.0.1", *fast]

    def is_ready(self) -> bool:
        import pymysql

        try:
            connection = pymysql.connect(host="127.0.0.1", port=self.port, user="root", connect_timeout=2)
        except pymysql.OperationalError:
            return False
        connection.cursor().execute("CREATE DATABASE IF NOT EXISTS shop")
        connection.close()
        return True

    def connect(self, port: int | None = None, **options: Any) -> Any:
        import pymysql

        where = {"host": "127.0.0.1", "port": port or self.port, "user": "root", "database": "shop"}
        return pymysql.connect(**{**where, **options})


class MySql(MariaDb):
    """
    MySQL itself, which differs from MariaDB in how it waits and in its certificates.

    Debian has none. It is taken from $MYSQLD, or else installed from conda-forge with micromamba, once for all runs.
    """

    user = None  # another user may not be able to read where it is installed

    def __init__(self) -> None:
        self.programs = (os.environ.get("MYSQLD") or _install_mysql(),)
        super().__init__()

    def prepare(self) -> None:
        made = self.run([*self._start(), "--initialize-insecure", "--innodb-flush-method=nosync"])
        assert 0 == made.wait(5 * START_S), (self.folder / "log").read_text()

    def command(self) -> list[str]:
        where = [
            f"--port={self.port}",
            f"--socket={self.folder}/socket",
            "--bind-address=127.0.0.1",
            "--mysqlx=OFF",
        ]
        fast = ["--innodb-flush-log-at-trx-commit=0", "--innodb-buffer-pool-size=16M", "--skip-log-bin"]
        return [*self._start(), *where, *fast, "--performance-schema=OFF"]

    def _start(self) -> list[str]:
        return [
            self.program,
            "--no-defaults",
            f"--datadir={self.folder}/data",
            *["--user=root"] * (os.getuid() == 0),
        ]


def _install_mysql() -> str:
    """Return the path of MySQL's server in the user's cache."""
    home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "zkcoord" / "mysql-8.4"
    program = home / "bin" / "mysqld"
    if not program.exists():
        if shutil.which("micromamba") is None:
            raise NoServerError("MySQL needs micromamba, or the path of its mysqld in $MYSQLD")
        packages = ["--override-channels", "-c", "conda-forge", "mysql-server=8.4", "mysql-client=8.4"]
        subprocess.run(["micromamba", "create", "-q", "-y", "-p", str(home), *packages], check=True)
    return str(program)


def find_program(name: str) -> str | None:
    """Find a program also where Debian keeps those that are not for users."""
    places = [os.environ.get("PATH", ""), "/usr/sbin", "/usr/local/sbin"]
    places += sorted(map(str, Path("/usr/lib/postgresql").glob("*/bin")), reverse=True)
    return shutil.which(name, path=os.pathsep.join(places))
