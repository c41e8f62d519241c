"""Connections with and without TLS. A `FaultProxy` speaks both, so any server can be reached over TLS through one."""

import atexit
import json
import os
import shutil
import ssl
import tempfile
from functools import cache
from pathlib import Path

from tests.support.servers.tls import CERTIFICATE, KEY

TRANSPORTS = ("plain", "tls")

#: Tells the programs that a test starts the arguments for their coordinators.
VARIABLE = "ZKCOORD_TEST_TRANSPORT"


@cache
def pem_file():
    folder, pid = tempfile.mkdtemp(prefix="zkcoord-tls-"), os.getpid()
    atexit.register(lambda: pid == os.getpid() and shutil.rmtree(folder, ignore_errors=True))
    path = Path(folder, "both.pem")
    path.write_text(KEY + CERTIFICATE)
    return str(path)


def options_for(transport):
    """Return the arguments of `Coordinator`."""
    return {"tls": True, "ca": pem_file(), "check_hostname": False} if transport == "tls" else {}


def inherited_options():
    """In a program that a test has started: return the arguments of `Coordinator`."""
    return json.loads(os.environ.get(VARIABLE, "{}"))


@cache
def server_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem_file())
    return context


class ServerEnd:
    """The server's end of one TLS connection, without I/O. `outgoing` has the bytes for the client."""

    def __init__(self):
        self._incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = server_context().wrap_bio(self._incoming, self.outgoing, server_side=True)
        self.write = self._tls.write

    def decrypt(self, data):
        self._incoming.write(data)
        plain = bytearray()
        try:
            while more := self._tls.read(65536):
                plain += more
        except ssl.SSLError:  # it needs more bytes, or the client has given up and closes the connection
            pass
        return plain
