"""No command repeats the password of a URL that was given as a path or a filter."""

import json

import pytest

from zkcoord import ZkLock

pytestmark = pytest.mark.servers("embedded")

URLS = [
    "redis://shop:tea4two@127.0.0.1:1/0",
    "redis://:tea4two@127.0.0.1",
    "redis://tea4two@127.0.0.1",
    "postgresql+psycopg://shop:tea4'é\"//@tea4@127.0.0.1/shop",
    "mysql://shop:tea4 tea4@127.0.0.1/shop",
    f"mysql://shop:{'tea4' * 80}@127.0.0.1/..",
    "postgresql://127.0.0.1/shop?user=shop&password=tea4two",
]
FORMS = [
    *(
        f"{name} URL"
        for name in "locks holders why deadlocks elections jobs tree sessions history gc".split()
    ),
    *(f"{name} URL" for name in "doctor revoke break resume forget cron".split()),
    "doctor URL -o table",
    "why URL --json",
    "why /a --root URL",
    "locks --filter URL",
    "locks --filter=URL",
    "pause URL --for 1h",
]


@pytest.mark.parametrize("form", FORMS)
def test_password_is_not_repeated(zkcoord, form):
    for url in URLS:
        code, out, err = zkcoord(*(word.replace("URL", url) for word in form.split()))
        assert "tea4" not in out + err
        assert "Traceback" not in err, code


def test_password_in_a_variable_is_not_repeated(zkcoord, monkeypatch):
    monkeypatch.setenv("ZKCOORD_LOCKS_FILTER", URLS[0])
    assert "redis://shop:***@127.0.0.1:1/0" in zkcoord("locks")[2]


def test_password_is_not_in_the_json_log(zkcoord, monkeypatch):
    lines = []
    monkeypatch.setattr("zkcoord.cli.cron.json_log.write_lines", lambda _, line: lines.append(line))
    zkcoord("cron", "--log-format", "json", URLS[0])
    assert "shop:***@" in json.loads(lines[0])["text"]


@pytest.mark.parametrize("output", ["json", "plain"])
@pytest.mark.parametrize("url", ["mysql://shop:shop@db/shop", "docker://nginx:1.25@sha256:abc"])
def test_programs_get_the_stored_name_of_a_lock(zkcoord, coordinator, root, url, output):
    with ZkLock(f"{root}/{url}", client=coordinator) as grant:
        assert grant.path in zkcoord("locks", f"{root}/{url}", "-o", output)[1]
