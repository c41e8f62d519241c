"""The settings of docs/howto/run-an-ensemble.md start three servers that `zkcoord doctor` finds well."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.promises.ensemble.conftest import started
from tests.support.subprocesses.doc_pages import read_blocks
from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes

HOWTO = Path(__file__).resolve().parents[3] / "docs" / "howto"

#: Where things are is the test's own.
PLACES = re.compile(r"dataDir|dataLogDir|clientPort|server\.\d")


def documented() -> dict[str, str]:
    (block,) = (one for one in read_blocks(HOWTO / "run-an-ensemble.md") if one.language == "ini")
    lines = (line.partition("=") for line in block.code.splitlines())
    return {name: value for name, _, value in lines if not PLACES.fullmatch(name)}


@pytest.mark.timing
@pytest.mark.timeout(240)
def test_doctor_finds_nothing_to_mend(capsys: Any) -> None:
    settings = documented()
    tick_ms, limit = int(settings["tickTime"]), int(settings["syncLimit"])
    with started(tick_time_ms=tick_ms, sync_limit=limit, config=settings) as ensemble:
        ensemble.wait_until_serving()
        code = run(["--hosts", ensemble.hosts, "--timeout", "30", "doctor", "--json"])
        found = json.loads(capsys.readouterr().out)

    assert exit_codes.OK == code
    # Without a protected lock, doctor cannot test ACLs.
    assert [("note", "acl")] == [(one["level"], one["check"]) for one in found if one["level"] != "ok"], found
    assert {"server", "roles", "session timeout"} <= {one["check"] for one in found}


@pytest.mark.parametrize("file", ["compose.yaml", "kubernetes.yaml"])
def test_file_for_containers_says_the_same(file: str) -> None:
    text = (HOWTO / "ensemble" / file).read_text("utf-8")
    found = re.findall(r'^ +ZOO_([A-Z0-9_]+): "(.*)"$', text, re.MULTILINE)
    said = {name.replace("_", ""): value for name, value in found}
    for entry in said.pop("CFGEXTRA").split():
        name, _, value = entry.partition("=")
        said[name.upper()] = value
    said.pop("QUORUMLISTENONALLIPS", None)  # the page says when it is needed
    names = {"4lw.commands.whitelist": "4LWCOMMANDSWHITELIST", "admin.enableServer": "ADMINSERVERENABLED"}
    for name, value in documented().items():
        assert value == said.pop(names.get(name, name.replace(".", "").upper())), name
    assert {} == said
