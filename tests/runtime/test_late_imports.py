"""A lock works whatever the program imports later, and while it does so."""

import os

import pytest

from tests.runtime.test_imports import url  # noqa: F401
from tests.stores.every_store.conftest import hosts_of  # noqa: F401

pytestmark = pytest.mark.servers("embedded")

#: Takes a first lock, imports both frameworks, and takes another lock when no file can be opened any more.
WITHOUT_FILES = """
import asyncio, os, resource, sys, zkcoord

async def use(path):
    if os.environ["FRONT"] == "asyncio":
        async with zkcoord.AsyncLock(path):
            print("locked")
    else:
        with zkcoord.Lock(path):
            print("locked")

class Removed:
    def find_spec(self, name, *_):
        if name.startswith("zkcoord"):
            raise ModuleNotFoundError(name)

async def main():
    await use("/first")
    import django.db, sqlalchemy.orm
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    if os.environ["LACKS"] == "files":
        sys.meta_path.insert(0, Removed())
    else:
        lowest_free = os.dup(1)
        os.close(lowest_free)
        resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, limits[1]))
    await use("/second")
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)

zkcoord.configure(os.environ["STORE"] or HOSTS + ROOT)
asyncio.run(main())
"""


@pytest.mark.skipif(os.name != "posix", reason="it limits the descriptors")
@pytest.mark.parametrize(("front", "lacks"), [("threads", "descriptors"), ("asyncio", "files")])
@pytest.mark.parametrize("url", ["zookeeper", "redis"], indirect=True)
def test_a_lock_needs_no_file_for_a_framework_that_is_imported_later(url, front, lacks, run_script):  # noqa: F811
    assert "locked\nlocked\n" == run_script(WITHOUT_FILES, STORE=url, FRONT=front, LACKS=lacks)


#: The main thread imports the frameworks. At the start of each of their modules, another thread uses a lock.
DURING_IMPORTS = """
import os, sqlite3, sys, zkcoord
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from zkcoord.testing import fake_store

pool, uses = ThreadPoolExecutor(1), []

def use():
    with zkcoord.Lock("/plain"):
        pass
    with closing(sqlite3.connect(":memory:")) as connection:
        with zkcoord.hold_until_commit(zkcoord.Lock("/committed"), connection):
            pass

def use_at_each_module(event, arguments):
    file = getattr(arguments[0], "co_filename", "") if event == "exec" else ""
    if f"{os.sep}django{os.sep}" in file or f"{os.sep}sqlalchemy{os.sep}" in file:
        if f"{os.sep}zkcoord{os.sep}_" not in file:
            uses.append(pool.submit(use).exception(30))

with fake_store():
    pool.submit(use).result()
    sys.addaudithook(use_at_each_module)
    import django.db.backends.signals, sqlalchemy.orm
print(len(uses) > 100, {repr(error) for error in uses if error})
"""


def test_a_lock_works_while_another_thread_imports_a_framework(run_script):
    assert "True set()\n" == run_script(DURING_IMPORTS)


@pytest.mark.parametrize("stand_in", ["None", "types.ModuleType('mock')"])
def test_the_first_lock_loads_nothing_for_a_framework_that_is_missing_or_mocked(stand_in, run_script):
    printed = run_script(
        f"""
import sys, types, zkcoord

sys.modules["django"] = {stand_in}
with zkcoord.Lock(ROOT, client=zkcoord.Coordinator(HOSTS).__enter__()):
    print([name for name in ("zkcoord._lock.database.django.keeping", "sqlalchemy") if name in sys.modules])
"""
    )
    assert "[]\n" == printed


def test_the_first_fake_store_works_under_gevent(run_script):
    pytest.importorskip("gevent")
    printed = run_script(
        """
from gevent import monkey

monkey.patch_all()
import zkcoord
from zkcoord.testing import fake_store

with fake_store(), zkcoord.Lock("/orders"):
    print("locked")
"""
    )
    assert "locked\n" == printed
