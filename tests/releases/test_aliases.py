"""Older names do what they did, and pickles do not depend on the layout of files."""

import base64
import copy
import importlib
import pickle
import pkgutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

import zkcoord
from tests.support.waiting import ANSWER_S
from zkcoord import _moved, queues
from zkcoord.recipes import CountMismatchError, StripedLock, stripe
from zkcoord.server import EmbeddedServer, Settings

PACKAGE = Path(zkcoord.__file__).parent

#: ``ZkLock("/a", linger=5)`` of the first release.
LINGERING = (
    "gASV4AEAAAAAAACME3prY29vcmQuX3N5bmMubG9ja3OUjAZaa0xvY2uUk5QpgZR9lCiMBV9zcGVjlIwNemtjb29yZC5fc3BlY5SM"
    "BFNwZWOUk5QpgZR9lCiMBHBhdGiUjAIvYZSMBHJ1bGWUjBN6a2Nvb3JkLl9jb3JlLm5hbWVzlIwEUnVsZZSTlCmBlF2UKIwHY3Vy"
    "YXRvcpSMBWxvY2stlChoFJGUaBVLAE5lYowJdGltZW91dF9zlE6MDGlzX3JlZW50cmFudJSIjAVvd25lcpROjAVsYWJlbJROjANh"
    "Y2yUTowHc2libGluZ5ROjARtb3JllCmMCm1heF9ob2xkX3OUTowIbGluZ2VyX3OUR0AUAAAAAAAAjAdjYW5jZWxzlIl1YowHX2Ns"
    "aWVudJROjAhfd2FpdGluZ5SPlIwIX2VudGVyZWSUjBB6a2Nvb3JkLl9lbnRlcmVklIwHRW50ZXJlZJSTlCmBlH2UjAhfZW50cmll"
    "c5RdlHNijBFfbG9va19maXJzdF91bnRpbJRH//AAAAAAAACMBl9yZXN0c5SMF3prY29vcmQuX3N5bmMubGluZ2VyaW5nlIwFUmVz"
    "dHOUk5QpgZR9lCiMCV9saW5nZXJfc5RHQBQAAAAAAABoLH2UdWJ1Yi4="
)


def installed(folder, code):
    """Run code as in an installation in ``folder/site``, which has not the `recipes` of a clone; return its output."""
    site = folder / "site"
    site.mkdir(exist_ok=True)
    (site / "zkcoord").symlink_to(PACKAGE)
    (site / "zkcoord.pth").symlink_to(PACKAGE / "_aliases" / "zkcoord.pth")
    start = f"import site, sys; sys.path[:] = [p for p in sys.path if p != {str(PACKAGE.parent)!r}]"
    words = [sys.executable, "-W", "error", "-c", f"{start}; site.addsitedir('site')\n{code}"]
    return subprocess.check_output(words, cwd=folder, text=True, timeout=60).split()


@pytest.mark.system
def test_recipes_and_their_modules_are_the_same_when_installed(tmp_path):
    code = (
        "from recipes.hash_ring import HashRing\nimport recipes.barrier, zkcoord.recipes.barrier as new\n"
        "print(sys.modules['recipes.barrier'] is new, HashRing is recipes.HashRing, new.__spec__.name)"
    )
    assert ["True", "True", "zkcoord.recipes.barrier"] == installed(tmp_path, code)


@pytest.mark.system
@pytest.mark.parametrize("place", [".", "site", "later"])
@pytest.mark.parametrize("files", [["soup.py"], ["soup.py", "__init__.py"]], ids=["namespace", "regular"])
def test_recipes_of_an_application_win(tmp_path, place, files):
    (tmp_path / place / "recipes").mkdir(parents=True)
    for name in files:
        (tmp_path / place / "recipes" / name).touch()
    code = "sys.path.append('later')\nimport zkcoord.recipes, recipes.soup\nprint(recipes.soup.__name__)"

    assert ["recipes.soup"] == installed(tmp_path, code)


@pytest.mark.parametrize("old", _moved.MOVED)
def test_each_moved_module_leads_to_its_successors(old):
    module = importlib.import_module(old)
    for home in map(importlib.import_module, _moved.MOVED[old].split()):
        assert all(hasattr(module, name) for name in vars(home))


@pytest.mark.parametrize(("old", "new"), _moved.MOVED_PACKAGES.items())
def test_the_modules_of_a_moved_package_are_not_loaded_twice(old, new):
    names = _moved.MOVED_ALONG[old].split()

    assert names
    for name in names:
        home = importlib.import_module(f"{new}.{name.removeprefix('_')}")
        assert home is importlib.import_module(f"{old}.{name}")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"{old}.unknown")


@pytest.mark.parametrize(
    "name", ["znodes.calls", "coordinator.default", "leases._pool", "leases.django_atomic", "stores.redis"]
)
def test_a_module_that_no_release_had_does_not_import(name):
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"zkcoord.{name}")


@pytest.mark.parametrize("module", ["zkcoord.znodes", "zkcoord.coordinator"])
def test_looking_up_a_dotted_name_replaces_no_function_by_a_module(module):
    """As `help` does, which tries to import each part of the name."""
    package = importlib.import_module(module)
    for name in package.__all__:
        before = getattr(package, name)
        assert before is pkgutil.resolve_name(f"{module}.{name}") is getattr(package, name)


@pytest.mark.system
def test_looking_for_an_old_module_imports_nothing(tmp_path):
    """Python holds its global import lock meanwhile, so two threads that load old pickles could deadlock."""
    code = """
from zkcoord._moved import MOVED, MOVED_ALONG, Finder
names = [*MOVED, *MOVED_ALONG, *(f"{old}.{one}" for old, had in MOVED_ALONG.items() for one in had.split())]
before = set(sys.modules)
print(all(map(Finder().find_spec, names)), Finder().find_spec("zkcoord.leases.unknown"), *set(sys.modules) - before)
"""
    assert ["True", "None"] == installed(tmp_path, code)


@pytest.mark.system
@pytest.mark.parametrize(
    "code",
    [
        "zkcoord.RedisLock\nfrom zkcoord.leases import locks\nprint(locks.RedisLock is zkcoord.RedisLock)",
        "zkcoord.SqlLock\nfrom zkcoord.leases.sql import locks\nprint(hasattr(locks, 'SqlBackend'))",
        "from zkcoord.znodes._values import Znode\nprint(Znode is zkcoord.znodes.Znode)",
        "from zkcoord.coordinator._coordinator import configure\nprint(configure is zkcoord.configure)",
        "zkcoord.ZkLock\nprint(zkcoord.coordinator.Coordinator is zkcoord.Coordinator)",
        "zkcoord.ZkSemaphore\nprint(callable(zkcoord.znodes.get))",
    ],
)
def test_a_path_of_1_2_works_in_a_new_process(tmp_path, code):
    assert ["True"] == installed(tmp_path, f"import zkcoord\n{code}")


@pytest.mark.system
def test_a_split_module_of_a_package_that_is_gone_needs_one_row(tmp_path):
    code = (
        "from zkcoord._moved import MOVED\nMOVED['zkcoord._gone.both'] = 'zkcoord._version zkcoord._entered'\n"
        "from zkcoord._gone.both import VERSION, Entered\nprint(VERSION)"
    )
    assert [zkcoord.__version__] == installed(tmp_path, code)


@pytest.mark.parametrize(
    "make",
    [
        lambda: zkcoord.ZkLock("/a", linger=1, dialect="kazoo"),
        lambda: zkcoord.AsyncZkMultiLock(["/a", "/b"], on_lost="signal"),
        lambda: zkcoord.ZkReadWriteLock("/a", label="x"),
        lambda: zkcoord.AsyncZkReadWriteLock("/a").read,
        lambda: zkcoord.ZkSemaphore("/a", permits=3),
    ],
)
def test_pickle_of_a_lock_names_no_private_module(make):
    lock = make()
    data = pickle.dumps(lock)

    assert b"zkcoord." not in data
    for other in (pickle.loads(data), copy.copy(lock), copy.deepcopy(lock)):
        assert type(lock) is type(other)
        assert getattr(lock, "write", lock)._spec == getattr(other, "write", other)._spec


def test_subclass_of_a_lock_may_restore_its_state_itself():
    class Mine(zkcoord.ZkLock):
        def __setstate__(self, state):
            vars(self).update(state)

    assert "<Mine /a>" == repr(copy.deepcopy(Mine("/a")))


def test_lock_of_the_first_release_still_lingers(zk_default):
    lock = pickle.loads(base64.b64decode(LINGERING))
    with lock as first:
        pass
    with lock as second:
        assert first.token == second.token


@pytest.mark.timing
def test_striped_lock_joins_stripes_in_use_and_compares_the_count(zk_default):
    with pytest.warns(DeprecationWarning, match="stripe") as caught:
        right, wrong = StripedLock("/keys", 8), StripedLock("/keys", 9)
    assert __file__ == caught[0].filename
    with zkcoord.ZkLock(stripe("/keys", "a", 8), owner="other"):
        assert right.lock("a").try_acquire(timeout=ANSWER_S) is None
    with pytest.raises(CountMismatchError):
        wrong.lock("a")


def test_queues_are_found_with_a_kazoo_client(zk_default, zk_client):
    steps = []
    with zkcoord.ZkLock("/locks/a") as grant:
        [view] = queues.find_locks(zk_client, progress=lambda *counts: steps.append(counts))
        assert ("/locks/a", grant.token, 0) == (view.path, view.holders[0].token, view.waiters)
        assert [(queues.read_queue(zk_client, "/locks/a"), None)] == list(queues.iter_queues(zk_client))
        assert [] == list(queues.iter_contended(zk_client))
    assert (3, 3) == steps[-1]


def test_older_arguments_work_by_name_and_by_position():
    with pytest.warns(DeprecationWarning, match="text="):
        assert "gone" == str(zkcoord.ConnectionLostError(message="gone"))
    with pytest.warns(DeprecationWarning, match="insecure="):
        EmbeddedServer(allow_remote=True)
    assert Settings(name="a") == Settings(2.0, None, None, 60.0, True, "a") != Settings()
    for cls in (Settings, zkcoord.ConnectionLostError):
        with pytest.raises(TypeError, match="wrong"):
            cls(wrong="a")


def test_grant_declares_verify_but_only_those_of_zookeeper_have_it():
    assert callable(mock.create_autospec(zkcoord.Grant, instance=True).verify)
    assert not hasattr(object.__new__(zkcoord.Grant), "verify")
