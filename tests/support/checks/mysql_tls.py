"""A MySQL URL that demands TLS gets TLS or an error. For MariaDB and MySQL."""

import socket
import subprocess
import uuid

import pytest

from tests.support.checks.guest import ask, new_user, url_of
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import ConfigError, SqlLock

DEMANDS = ["ssl-mode=REQUIRED", "sslmode=require", "ssl=true", "useSSL=true", "ssl-mode=VERIFY_CA&ssl_ca=CA"]


def certify(folder):
    """Make ``cert`` and ``key`` in a folder; return a server's options for them."""
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db -keyout key -out cert"
    subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    (folder / "key").chmod(0o644)
    return [f"--ssl-cert={folder}/cert", f"--ssl-key={folder}/key"]


def serving(kind, *options):
    """Return a kind of server that has more options."""
    return type(kind.__name__, (kind,), {"command": lambda self: [*kind.command(self), *options]})


def take(url):
    """Take a lock on new connections."""
    return (
        SqlLock("/a", client=f"{url}&zkcoord_prefix=t{uuid.uuid4().hex[:8]}")
        .acquire(timeout=PATIENCE_S)
        .release()
    )


def check_refused_before_the_login(plain, driver, demand, certificate):
    """The client gets the greeting of a server without TLS, and must say nothing."""
    with socket.create_connection(("127.0.0.1", plain.port), PATIENCE_S) as real:
        greeting = real.recv(4096)
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def listen():
            with listener.accept()[0] as end:
                end.sendall(greeting)
                return end.recv(4096)

        heard, option = in_thread(listen), demand.replace("=CA", f"={certificate}")
        for port in listener.getsockname()[1], plain.port:
            with pytest.raises(ConfigError):
                take(f"{url_of(plain, driver, 'root', port)}?{option}")
        assert b"" == heard.result(PATIENCE_S)


def check_is_encrypted(secure, driver):
    user = new_user(secure)
    ask(secure, f"ALTER USER {user}@'%' REQUIRE SSL")
    assert take(f"{url_of(secure, driver, user)}?ssl-mode=REQUIRED")


def check_server_that_loses_its_tls(secure, driver, options):
    url = f"{url_of(secure, driver, 'root')}?ssl-mode=REQUIRED"
    assert take(url)
    usual = secure.command()
    try:
        secure.kill()
        secure.command = lambda: [*usual, *options]
        secure.start()
        with pytest.raises(ConfigError):
            take(url)
    finally:
        secure.kill()
        del secure.command
        secure.start()
