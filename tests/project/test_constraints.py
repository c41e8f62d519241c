"""The versions that `scripts/test` installs. If a test here fails, run `scripts/pin`."""

import tomllib

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.plugins.fixtures import ROOT

LINES = (ROOT / "scripts/constraints.txt").read_text("utf-8").splitlines()


def test_each_tool_is_pinned_within_its_range():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = [
        one
        for name, listed in project["optional-dependencies"].items()
        if name != "kerberos"
        for one in listed
    ]
    pins = [line.partition(" ;")[0].split("==") for line in LINES if not line.startswith("#")]

    for wanted in map(Requirement, project["dependencies"] + extras):
        versions = [version for name, version in pins if name == canonicalize_name(wanted.name)]
        assert versions or wanted.name == "zkcoord", wanted
        assert all(version in wanted.specifier for version in versions), wanted


def test_no_index_is_named():
    assert [] == [line for line in LINES if "://" in line or line.startswith("-")]
