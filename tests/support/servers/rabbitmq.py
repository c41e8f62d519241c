"""A RabbitMQ node as Debian installs it, without plugins. Its three ports are free ones of the loopback interface."""

import os
import signal
from contextlib import suppress

from tests.support.servers.databases import Database
from tests.support.servers.zookeeper import free_port

#: Erlang listens only on loopback, starts no port mapper that would outlive it, and does not spin while it waits.
ERLANG_FLAGS = (
    "-kernel inet_dist_use_interface {127,0,0,1} -start_epmd false"
    " +S 1 +sbwt none +sbwtdcpu none +sbwtdio none"
)


class RabbitMQ(Database):
    """One node, with its own port mapper, ``epmd``."""

    programs = ("/usr/lib/rabbitmq/bin/rabbitmq-server",)  # the one in /usr/sbin uses the system's files
    user = "rabbitmq"
    _port_mapper = None

    def parent_folder(self):
        return None  # RabbitMQ blocks senders if less than 50 MB are free, as in a container's shared memory

    def prepare(self):
        (self.folder / "rabbitmq.conf").write_text(f"listeners.tcp.1 = 127.0.0.1:{self.port}\n")
        (self.folder / "plugins").write_text("[].\n")
        self.environment = {
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(free_port()),
            "ERL_FLAGS": ERLANG_FLAGS,
            "RABBITMQ_NODENAME": f"test-{self.port}@localhost",
            "RABBITMQ_DIST_PORT": str(free_port()),
            "RABBITMQ_CONF_ENV_FILE": str(self.folder / "missing"),
            "RABBITMQ_CONFIG_FILE": str(self.folder / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.folder / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(self.folder / "data"),
            "RABBITMQ_LOG_BASE": str(self.folder / "logs"),
        }

    def command(self):
        return [self.program]

    def run(self, command, **options):
        return super().run(command, start_new_session=True, **options)

    def start(self):
        self._port_mapper = self.run(["epmd"])
        super().start()

    def kill(self):
        """The server is a child of a shell script, so end the whole process group."""
        for process in self.process, self._port_mapper:
            if process is not None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        self.process = None
        self._port_mapper = None
