"""Later releases of kazoo, made by changing a copy: locks work or are refused, and the user's client goes on."""

import re
import shutil
from pathlib import Path

import kazoo
import pytest
from kazoo.client import KazooClient

import zkcoord
from zkcoord._stores.zookeeper.kazoo import compatibility

USE = """
import kazoo.client, zkcoord
theirs = kazoo.client.KazooClient(HOSTS)
theirs.start()
for make in (lambda: zkcoord.Coordinator(HOSTS), lambda: zkcoord.Coordinator(kazoo=theirs)):
    try:
        with make() as client, zkcoord.ZkLock(ROOT + "/a", client=client, timeout=30):
            print("works with", round(client.session_timeout))
    except (zkcoord.ConfigError, ImportError) as error:
        print(error)
assert theirs.Lock(ROOT + "/b").acquire(timeout=30)
theirs.stop()
"""


@pytest.mark.servers("embedded")
@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        (r"\b_read_response\b", "_read_reply", "works with 10"),
        (r"\b_(pending|stopped)\b", r"_\1_2", "kazoo 2.12.0 .*_pending, _stopped"),
        ("STOP_CONNECTING", "STOP", "cannot import name 'STOP_CONNECTING' from 'kazoo"),
        (r"\* 2.0 / 3.0", "* 0.9", "kazoo 2.12.0 .*_connect"),
        ("request, async_object, xid", "xid, request, async_object", "kazoo 2.12.0 .*_pending"),
    ],
    ids=["harmless", "attributes", "constant", "timeout", "order"],
)
def test_changed_kazoo_works_or_is_refused_at_the_start(run_script, tmp_path, old, new, said):
    ignore = shutil.ignore_patterns("tests", "__pycache__")  # Other tests write bytecode meanwhile.
    copy = shutil.copytree(kazoo.__path__[0], tmp_path / "kazoo", ignore=ignore)
    for file in (copy / "client.py", copy / "protocol" / "connection.py"):
        file.write_text(re.sub(old, new, file.read_text("utf-8")), "utf-8")
    (copy / "version.py").write_text('__version__ = "2.12.0"\n')

    assert 2 == len(re.findall(said, run_script(USE, PYTHONPATH=str(tmp_path))))


def test_each_private_name_that_the_code_uses_is_checked():
    client, package = KazooClient(), Path(zkcoord.__file__).parent
    private = {name for one in (client, client._connection, client.handler) for name in dir(one)}
    code = "".join(file.read_text("utf-8") for file in package.rglob("*.py"))
    used = set(re.findall(r"(?:client|connection|handler)\.(_[a-z]\w*)", code))
    for name in ("owned", "borrowed"):
        used |= set(
            re.findall(
                r"\b_[a-z]\w*", (package / "_stores/zookeeper/session" / f"{name}.py").read_text("utf-8")
            )
        )

    assert used & private == set(
        re.findall(r"\b_\w+", " ".join(compatibility.REQUIRED_NAMES + compatibility.FOR_OWN_LOOP))
    )
