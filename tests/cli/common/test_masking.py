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


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("mysql://shop:shop@db/shop", "mysql:/shop:***@db/shop"),
        ("https://shop:8080/@ada", "https:/shop:8080/@ada"),
        ("ssh://git@shop/site", "ssh:/git@shop/site"),
    ],
)
def test_url_still_names_its_lock_and_only_a_password_is_masked(zkcoord, coordinator, root, url, shown):
    with ZkLock(f"{root}/{url}", client=coordinator):
        _, out, _ = zkcoord("locks", f"{root}/{url}", "--json")
    assert [f"{root}/{shown}"] == [lock["path"] for lock in json.loads(out)]
