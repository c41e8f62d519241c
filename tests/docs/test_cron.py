"""Crontabs and manifests on the pages: one as cron starts it on two hosts; the others parse."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.subprocesses.cli import parse
from tests.support.subprocesses.doc_pages import read_blocks

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.system
@pytest.mark.usefixtures("executable_tmp")
def test_the_line_for_cron_runs_once_on_two_hosts(hosts, root, tmp_path):
    (first,) = [one for one in read_blocks(ROOT / "docs/howto/cron.md") if one.code.startswith("ZKCOORD_")]
    setting, line = first.code.splitlines()
    job = line.split(maxsplit=5)[5]
    zkcoord, backup, log = tmp_path / "zkcoord", tmp_path / "backup", tmp_path / "log"
    zkcoord.write_text(f'#!/bin/sh\nPYTHONPATH="{ROOT}" exec "{sys.executable}" -m zkcoord "$@"\n')
    backup.write_text(f"#!/bin/sh\necho ran >> {log}\n")
    for script in (zkcoord, backup):
        script.chmod(0o755)
    job = job.replace("/opt/zkcoord/bin/zkcoord", str(zkcoord)).replace("/usr/local/bin/backup", str(backup))
    # What cron gives, and the setting.
    name, _, value = setting.partition("=")
    env = {"HOME": "/", "LOGNAME": "root", "SHELL": "/bin/sh", "PATH": "/usr/bin:/bin", name: hosts + root}

    done = [
        subprocess.run(["/bin/sh", "-c", job], env=env, capture_output=True, text=True, cwd="/")
        for _ in range(2)
    ]

    assert ("cron", 3) == (first.language, value.count(":2181"))
    assert {(0, "", "")} == {(each.returncode, each.stdout, each.stderr) for each in done}
    assert "ran\n" == log.read_text()


def test_commands_in_crontabs_and_manifests_parse():
    found = []
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        for block in read_blocks(page):
            if block.language in ("cron", "systemd", "yaml"):
                found += [shlex.split(line) for line in re.findall(r"zkcoord (run .*)", block.code)]
                listed = re.findall(r'command: (\["zkcoord".*\])', block.code)
                found += [json.loads(command)[1:] for command in listed]

    assert len(found) >= 5
    for name, *arguments in found:
        assert "run" == name
        assert parse(name, *arguments).params["command"]


@pytest.mark.system
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_systemd_accepts_the_units_and_the_slot_repeats_the_timer(tmp_path):
    units = [one.code for one in read_blocks(ROOT / "docs/howto/cron.md") if one.language == "systemd"]
    for code in units:
        name = code.partition("\n")[0].rpartition("/")[2]
        (tmp_path / name).write_text(code.replace("/opt/zkcoord/bin/zkcoord", sys.executable))

    done = subprocess.run(["systemd-analyze", "verify", *tmp_path.iterdir()], capture_output=True, text=True)

    assert (0, False) == (done.returncode, "backup" in done.stderr), done.stderr
    assert f"--slot '{re.search('OnCalendar=(.*)', units[0])[1]}'" in units[1]


def examples_of_work():
    """Each line of the help texts and of the page that dumps a database, and each advice for a line with `work`."""
    page = (ROOT / "docs/howto/cron.md").read_text("utf-8")
    helps = (ROOT / "docs/reference/commands.md").read_text("utf-8")
    dumps = re.findall(r"pg_dump [^'\n]*", page + helps)
    rows = re.findall(r"(?m)^\| .* \| `(.*?work.*?)`(?:, below `SHELL=(.*)`)? \|$", page)
    assert (3, 4) == (len(dumps), len(rows))
    lines = [*((line, "") for line in dumps), *rows]
    return [(shell or "/bin/sh", re.sub(r"\\([%|])", r"\1", line)) for line, shell in lines]


@pytest.mark.system
@pytest.mark.parametrize("code", [0, 3])
def test_examples_and_advice_exit_with_the_code_of_the_work(tmp_path, code):
    (tmp_path / "x").touch()
    programs = f"work() {{ echo ok; return {code}; }}; pg_dump() {{ work; }}"

    for shell, line in examples_of_work():
        script = f"{programs}; {line.replace('/backups/', '')}"
        assert code == subprocess.run([shell, "-c", script], cwd=tmp_path, capture_output=True).returncode, (
            line
        )
