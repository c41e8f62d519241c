"""Users' text stays text, and what may be a secret stays out of messages and labels."""

import re
import subprocess
import sys

import pytest

from zkcoord import AcquireTimeoutError, ZkLock
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.hints import with_cli_hints
from zkcoord.cli.run.labels import label_of
from zkcoord.errors import explain, inspection_hint

pytestmark = pytest.mark.servers("embedded")

NAMES = ["山田\u3000太郎", "it's\xa0\\xa0 $HOME `id`7", "می\u200cخواهم", "x" * 1_500, "a ca=b 'tls=True"]


def pasted(command):
    """Return the arguments that bash makes of a command."""
    script = f"zkcoord() {{ printf '%s\\0' \"$@\"; }}; {command}"
    return subprocess.check_output(["bash", "-c", script.encode()]).decode().split("\0")[:-1]


@pytest.mark.system
@pytest.mark.parametrize("name", NAMES, ids=range(len(NAMES)))
def test_advised_command_names_the_lock(zkcoord, coordinator, root, name):
    path = f"{root}/{name}"
    with ZkLock(path, client=coordinator) as grant:
        said = zkcoord("why", path, "-o", "table")[1]
        with pytest.raises(AcquireTimeoutError) as raised:
            ZkLock(path, client=coordinator, owner="other").acquire(timeout=0)
    command = re.findall(r"zkcoord (?:break|revoke) .*", said)[-1]
    assert command.isprintable()
    assert [path, "--token", str(grant.token)] == pasted(command)[1:]
    assert ["why", path] == pasted(
        re.search("`(zkcoord why .*)` shows", with_cli_hints(inspection_hint(path)))[1]
    )
    assert inspection_hint(path) in explain(raised.value)


@pytest.mark.parametrize(
    ("line", "label"),
    [
        ("TOKEN=${X:-a SECRET} work", "work"),
        ("TOKEN=$(echo SECRET) work", "work"),
        ("TOKEN=`echo SECRET` work", "work"),
        ("env TOKEN=${X:-a SECRET} work", "work"),
        ("export TOKEN=$(true; SECRET); work", "work"),
        ("TOKEN=${X:-${Y:-a SECRET}} work", "work"),
        ('TOKEN="$(echo "a SECRET")" work', "work"),
        ('TOKEN=$(echo ")" SECRET) work', "sh"),
        (r"DAY=$(date '+\%F') work", "work"),
        ("TOKEN=$(case a in a) SECRET;; esac) work", "sh"),
        (r"TOKEN=$'a\' SECRET \'' work", "sh"),
        ("TOKEN=(SECRET b) work", "sh"),
        ('A=1 python job.py --day="$(date "+(%F)")"', "job.py"),
    ],
)
def test_label_takes_no_part_of_a_value(line, label):
    assert label == label_of([line], is_shell=True)


def cron(text, *words):
    command = [sys.executable, "-m", "zkcoord", "cron", *words, "-"]
    return subprocess.run(command, input=text, capture_output=True, text=True, check=False)


@pytest.mark.system
def test_check_repeats_no_password():
    lines = [
        "curl -u bob:hunter -X POST https://shop.example/ping",
        "mysqldump -u root -h db -phunter shop",
        "* * * mysql -phunter shop",
        "* * * * hunter;b c",
        "login to the shop with 271828 now",
        "CRON_TZ=UTC 0 1 * * * mysql -phunter",
        "SHELL=/bin/sh PASSWORD=hunter work",
        "# job: /cron/b --on-end curl bob:hunter\n* * * * * true",
    ]
    done = cron("".join(f"# job: /cron/a\n{line}\n" for line in lines), "--check")
    assert exit_codes.USAGE == done.returncode
    assert all(f"line {2 * number}: " in done.stderr for number in range(1, len(lines) + 1))
    assert not re.search("hunter|271828", done.stdout + done.stderr)


@pytest.mark.system
def test_converted_name_takes_no_part_of_a_value():
    done = cron(
        "0 1 * * * TOKEN=${X:-a hunter} work\n0 2 * * * T=$(echo $(a) hunter) work\n", "--convert", "/c/d"
    )
    names = re.findall(r"^# job: (\S+)", done.stdout, re.MULTILINE)
    assert 2 == len(names)
    assert "hunter" not in "".join(names)
