"""A MySQL URL that demands TLS gets TLS or an error, with each driver that is installed."""

import shutil
import tempfile
import uuid
from pathlib import Path

import pymysql
import pytest

from tests.support.checks import mysql_tls
from tests.support.checks.guest import ask, url_of
from tests.support.servers.databases import MariaDb
from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError, SqlLock

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def folder():
    """Not pytest's, which the server's user cannot read."""
    folder = Path(tempfile.mkdtemp())
    folder.chmod(0o755)
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(scope="module")
def secure(started, folder):
    return started(mysql_tls.serving(MariaDb, *mysql_tls.certify(folder)))


@pytest.fixture(scope="module")
def plain(started):
    return started(mysql_tls.serving(MariaDb, "--skip-ssl"))


@pytest.fixture(params=["pymysql", "mysqldb", "aiomysql", "pymysql 1.1"])
def driver(request, monkeypatch):
    name = request.param.split()[0]
    pytest.importorskip({"mysqldb": "MySQLdb"}.get(name, name))
    monkeypatch.setattr("zkcoord._stores.sql.url._engines", {})
    if request.param == "pymysql 1.1":  # it takes a demand for a wish, as the other two do
        connect = pymysql.Connection.connect
        monkeypatch.setattr(pymysql, "VERSION", (1, 1, 1))
        monkeypatch.setattr(
            pymysql.Connection,
            "connect",
            lambda self: (
                vars(self).update(_ssl_required=False, client_flag=self.client_flag & ~2048) or connect(self)
            ),
        )
    return name


@pytest.mark.parametrize("demand", [*mysql_tls.DEMANDS, "ssl_ca=CA"])
def test_server_without_tls_gets_no_login(plain, secure, folder, driver, demand):
    mysql_tls.check_refused_before_the_login(plain, driver, demand, folder / "cert")


def test_server_with_tls_gets_it(secure, driver):
    mysql_tls.check_is_encrypted(secure, driver)


def test_server_that_loses_its_tls_is_refused(secure, driver):
    mysql_tls.check_server_that_loses_its_tls(secure, driver, ["--skip-ssl"])


@pytest.mark.parametrize("mode", ["PREFERRED", "DISABLED"])
def test_url_without_a_demand_needs_no_tls(plain, driver, mode):
    assert mysql_tls.take(f"{url_of(plain, driver, 'root')}?ssl-mode={mode}")


def test_socket_without_tls_is_refused(plain, driver):
    with pytest.raises(ConfigError):
        mysql_tls.take(f"mysql+{driver}://root@/shop?unix_socket={plain.folder}/socket&ssl=true")


def test_option_that_only_turns_a_check_off_is_no_demand(plain, driver):
    if driver == "aiomysql" or (driver == "pymysql" and pymysql.VERSION >= (1, 2)):
        pytest.skip("the driver itself refuses it")
    assert mysql_tls.take(f"{url_of(plain, driver, 'root')}?ssl_check_hostname=false")


def test_wrong_password_does_not_break_off_a_handshake_at_each_try(secure, driver):
    """After ``max_connect_errors`` of those in a row, the server blocks the whole host."""

    def broken_off():
        return int(ask(secure, "SHOW GLOBAL STATUS LIKE 'Aborted_connects_preauth'")[0][1])

    url, before = url_of(secure, driver, "root").replace("root", "nobody:wrong", 1), broken_off()
    lock = SqlLock("/a", client=f"{url}?ssl-mode=REQUIRED&zkcoord_prefix=t{uuid.uuid4().hex[:8]}")
    for _ in range(4):
        with pytest.raises(ConfigError):
            lock.acquire(timeout=PATIENCE_S)
    assert broken_off() <= before + 1
