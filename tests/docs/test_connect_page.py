"""The program of docs/howto/connect.md locks below its chroot, and a wrong password fails as the page shows."""

import sys

import pytest

from tests.support.checks.manual import DOCS
from tests.support.subprocesses import programs
from tests.support.subprocesses.doc_pages import read_blocks

SHOWN_HOSTS = "zk1:2181,zk2:2181,zk3:2181"


@pytest.mark.system
@pytest.mark.servers("embedded")
def test_only_the_right_password_gets_the_lock(zk, hosts, root):
    blocks = list(read_blocks(DOCS / "howto" / "connect.md"))
    (program,) = (block.code for block in blocks if "make_digest_acl" in block.code)
    (refusal,) = (block.code for block in blocks if block.language == "output")
    assert SHOWN_HOSTS in program
    zk.create(root)
    command = [sys.executable, "-c", program.replace(SHOWN_HOSTS, hosts + root)]

    right, wrong = (
        programs.run(command, env={**programs.environment(), "ZK_PASSWORD": password})
        for password in ("s3cret", "wrong")
    )

    zk.add_auth("digest", "app:s3cret")
    assert "holding the lock\n" == right.stdout, right.stderr
    assert ["payments"] == zk.get_children(root)
    assert refusal.strip() in wrong.stderr
