"""The metadata of a wheel, which becomes the page on PyPI and cannot be edited after the upload."""

import re
import sys
import zipfile
from importlib.metadata import PathDistribution

import pytest

from tests.support.subprocesses import programs

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def metadata(tmp_path_factory):
    pytest.importorskip("uv", reason="scripts/_setup could not get uv, which builds the wheel")
    folder = tmp_path_factory.mktemp("dist")
    done = programs.run(
        [sys.executable, "-m", "uv", "build", "--wheel", "--python", sys.executable, "-o", folder]
    )
    assert 0 == done.returncode, done.stderr
    with zipfile.ZipFile(next(folder.glob("*.whl"))) as wheel:
        (info,) = (path for path in zipfile.Path(wheel).iterdir() if path.name.endswith(".dist-info"))
        return PathDistribution(info).metadata


def test_description_installs_from_the_index_with_extras_that_exist(metadata):
    (extras,) = re.findall(r"pip install 'zkcoord\[(.+)\]'", metadata["Description"])

    assert set(extras.split(",")) <= set(metadata.get_all("Provides-Extra"))


def test_description_needs_no_clone(metadata):
    assert [] == re.findall(r"not on PyPI|pip install '?\.|scripts/\w+", metadata["Description"])


def test_description_has_each_section_of_the_readme_once(metadata):
    headings = re.compile(r"^#+ .*", re.MULTILINE).findall

    assert headings((programs.ROOT / "README.md").read_text("utf-8")) == headings(metadata["Description"])


@pytest.mark.parametrize("field", ["Summary", "Keywords"])
def test_a_search_for_any_store_finds_the_package(metadata, field):
    assert {"zookeeper", "redis", "sql"} <= set(re.findall(r"\w+", metadata[field].lower()))
