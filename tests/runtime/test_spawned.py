"""A worker that has missed its parent's `configure` takes no lock on other servers."""

import multiprocessing
import sys

import pytest
from kazoo.client import KazooClient

from tests.support.subprocesses import programs
from zkcoord import ConfigError, configure
from zkcoord._runtime import configured, private_names, spawned

PROGRAM = """
import multiprocessing, os, sys
from concurrent.futures import ProcessPoolExecutor
import zkcoord

method, wanted, at_import = sys.argv[1:]
if at_import:
    zkcoord.configure(at_import)

def work(hosts=None):
    if hosts:
        zkcoord.configure(hosts)
    try:
        return zkcoord.locked("/a", timeout=0)(lambda: "granted")()
    except zkcoord.AcquireTimeoutError:
        return "busy"
    except zkcoord.ConfigError as error:
        return "refused" if "at module level" in str(error) else error

def in_worker(*given):
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
        return pool.submit(*given).result()

if __name__ == "__main__":
    in_worker(abs, 1)  # a fork server starts before configure()
    zkcoord.configure(wanted)
    zkcoord.locked("/a", timeout=10)(lambda: print(in_worker(work), in_worker(work, wanted)))()
"""


@pytest.mark.system
@pytest.mark.servers("embedded")
@pytest.mark.parametrize(
    ("method", "store", "at_import", "expected"),
    [
        ("spawn", "zookeeper", "", "refused"),
        ("forkserver", "zookeeper", "", "refused"),
        ("spawn", "sqlite", "", "refused"),
        ("spawn", "zookeeper", "other", "refused"),
        ("spawn", "zookeeper", "wanted", "busy"),
        ("fork", "zookeeper", "", "busy"),
    ],
)
def test_a_worker_gets_no_lock_that_its_parent_holds(
    hosts, root, tmp_path, method, store, at_import, expected
):
    place = hosts + root if store == "zookeeper" else f"sqlite:///{tmp_path}"
    stores = {name: f"{place}/{name}" for name in ("wanted", "other")}
    (file := tmp_path / "program.py").write_text(PROGRAM)
    words = [sys.executable, str(file), method, stores["wanted"], stores.get(at_import, "")]

    done = programs.run(words, env=programs.environment() | {"ZKCOORD_HOSTS": stores["other"]})

    assert f"{expected} busy\n" == done.stdout, done.stderr


IN_BILLIARD = """
def in_worker(function, *given):
    with billiard.get_context(method).Pool(1) as pool:
        return pool.apply(function, given)

if __name__ == "__main__":
"""


@pytest.mark.system
@pytest.mark.parametrize(
    ("method", "at_import", "expected"),
    [
        ("spawn", "", "refused"),
        ("spawn", "other", "refused"),
        ("spawn", "wanted", "busy"),
        ("fork", "", "busy"),
    ],
)
def test_nor_does_a_worker_of_billiard(tmp_path, method, at_import, expected):
    stores = {name: f"sqlite:///{tmp_path}/{name}" for name in ("wanted", "other")}
    program = "import billiard" + PROGRAM.replace(
        'if __name__ == "__main__":\n    in_worker(abs, 1)', IN_BILLIARD
    )
    (file := tmp_path / "program.py").write_text(program)
    words = [sys.executable, str(file), method, stores["wanted"], stores.get(at_import, "")]

    done = programs.run(words, env=programs.environment() | {"ZKCOORD_HOSTS": stores["other"]})

    assert f"{expected} busy\n" == done.stdout, done.stderr


@pytest.mark.parametrize(
    ("parents", "own", "is_same"),
    [
        ("localhost:2181/", None, True),
        ("zk1", None, False),
        ("zk1,zk2/shop", ' "ZK2:2181, zk1:2181/shop/" ', True),
        ("zk1/shop", "zk1", False),
        ("zk1:2182", "zk1", False),
        (KazooClient("[::1]:2182/shop"), "[::1]:2182/shop", True),
        (KazooClient("zk1/shop"), "zk1", False),
        ("redis://localhost", None, False),
        ("redis://:pass@r1", "rediss://r1:6379/0?socket_timeout=3", True),
        ("redis://r1", "valkey://r1:6379/0", True),
        ("pgsql://app:p/ss@db/shop", "jdbc:postgresql://db:5432/shop", True),
        ("redis://r1", "redis://r1:6379?client_name=app@web", True),
        ("redis://r1:6379?client_name=app@web", "redis://r2:6379?client_name=app@web", False),
        ("redis://r1", "redis://r1/1", False),
        ("redis://r1?zkcoord_prefix=shop", "redis://r1", False),
        ("postgresql+psycopg://app:pass@db/shop", "postgres://other@db:5432/shop", True),
        ("postgresql://db/shop", "mysql://db/shop", False),
        (object(), object(), True),
        (object(), "redis://r1", True),
        (object(), "zk1", False),
        (object(), None, False),
        (None, "zk1", True),
    ],
)
def test_only_another_place_is_refused_and_no_other_spelling(monkeypatch, parents, own, is_same):
    monkeypatch.setattr(multiprocessing.current_process(), "_config", {})
    monkeypatch.setattr(multiprocessing.process, "parent_process", object)
    spawned.record_default_store(parents)

    try:
        spawned.check_same_default_store(own)
    except ConfigError:
        assert not is_same
    else:
        assert is_same


def test_options_without_hosts_do_not_excuse_a_worker(monkeypatch):
    monkeypatch.setenv("ZKCOORD_HOSTS", "zk2")
    monkeypatch.setattr(configured, "current", configured.Configuration({}))
    monkeypatch.setattr(multiprocessing.current_process(), "_config", {})
    monkeypatch.setattr(multiprocessing.process, "parent_process", object)
    spawned.record_default_store("zk1")

    configure(session_timeout=20)
    with pytest.raises(ConfigError, match="at module level"):
        configured.current.check_thread()

    for hosts in ("zk3", None):  # a worker that has named its own is free to change them
        configure(hosts)
        configured.current.check_thread()


def test_a_missing_private_name_is_warned_of(monkeypatch, caplog):
    monkeypatch.setattr(private_names, "_warned", set())
    monkeypatch.delattr(multiprocessing.current_process(), "_config")

    spawned.record_default_store("zk1")

    assert ["Process._config"] == [one.zkcoord_fields["missing"] for one in caplog.records]
