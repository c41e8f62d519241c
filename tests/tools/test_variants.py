"""A run of everything leaves out combinations of server and front end, but no test and no case."""

import pytest

from tests.tools.gate import variants

SOURCE = """
import pytest

on_fronts = pytest.mark.parametrize("front", ["threads", "asyncio"])
on_servers = pytest.mark.parametrize("hosts", ["embedded", "real"])

def test_plain(): ...

@on_fronts
@on_servers
def test_one_case(front, hosts): ...

@on_fronts
@on_servers
@pytest.mark.parametrize("case", [[number] for number in range(20)])
def test_cases(front, hosts, case): ...

@pytest.mark.parametrize("place", ["embedded", "real", "redis", "postgres"])
def test_stores(place): ...

@pytest.mark.parametrize("hosts", ["embedded"])
def test_embedded_only(hosts): ...

@pytest.mark.parametrize("server", ["embedded", "real"])
def test_of_the_server(server): ...
"""


@pytest.fixture
def collect(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("ZKCOORD_TEST_VARIANTS", raising=False)
    pytester.makepyfile(SOURCE)

    def run():
        calls = pytester.inline_run("--collect-only", plugins=[variants])
        return calls.getcall("pytest_collection_finish").session.items

    return run


def test_each_case_runs_once_on_the_real_server_and_each_test_on_both_front_ends(collect):
    items = collect()
    cases = [item.callspec.params for item in items if item.originalname == "test_cases"]

    assert list(range(20)) == sorted(chosen["case"][0] for chosen in cases)
    assert {("real", "threads"), ("real", "asyncio")} == {
        (chosen["hosts"], chosen["front"]) for chosen in cases
    }
    assert [
        "test_plain",
        "test_one_case[real-threads]",
        "test_one_case[real-asyncio]",
        "test_stores[real]",
        "test_stores[redis]",
        "test_stores[postgres]",
        "test_embedded_only[embedded]",
        "test_of_the_server[embedded]",
        "test_of_the_server[real]",
    ] == [item.name for item in items if item.originalname != "test_cases"]


def test_each_test_keeps_the_real_server_also_if_only_threads_have_it(collect, pytester):
    pairs = [("threads", "embedded"), ("threads", "real"), ("asyncio", "embedded")]
    pairs += [(front, "redis") for front in ("threads", "asyncio")]
    mark = f"@pytest.mark.parametrize('front, place', {pairs})"
    pytester.makepyfile(
        "import pytest\n" + "".join(f"{mark}\ndef test_{at}(front, place): ...\n" for at in range(20))
    )
    names = {item.name for item in collect()}

    assert {f"test_{at}[threads-real]" for at in range(20)} <= names
    assert [] == [name for name in names if "threads-embedded" in name]


@pytest.mark.parametrize("value", ["all", "ALL", "1"])
def test_all_variants_run_on_request(collect, monkeypatch, value):
    monkeypatch.setenv("ZKCOORD_TEST_VARIANTS", value)

    assert 1 + 4 + 80 + 4 + 1 + 2 == len(collect())


@pytest.mark.parametrize("folder", ["cli", "kazoo"])
def test_some_folders_stay_on_both_servers(collect, pytester, monkeypatch, folder):
    monkeypatch.setattr(variants, "TESTS", pytester.path)
    (pytester.mkdir(folder) / "test_both.py").write_text(SOURCE)

    assert {"test_stores[embedded]", "test_stores[real]"} <= {item.name for item in collect()}
