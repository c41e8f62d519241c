"""`once` with a fixed path: which arguments identify a tenant, and what the digest of a call may not do."""

import enum
import functools
import logging
import subprocess
import sys
import uuid
from datetime import UTC, datetime
from unittest.mock import MagicMock

import pytest
from sqlalchemy import create_engine, event, orm

from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConfigError
from zkcoord._runtime import clock
from zkcoord.recipes import Scheduler, SlotName, once
from zkcoord.recipes._jobs.tenants import RequiredArguments
from zkcoord.testing import fake_store

KEY = uuid.UUID(int=7)
Region = enum.Enum("Region", {"EU": "eu", "US": "us"})
Plan = enum.Enum("Plan", {"FREE": object(), "PAID": object()})


def refuse(*_):
    raise AssertionError("the digest has called the argument's own code")


Proxy = type("Proxy", (), {"__getattribute__": refuse})
OddText = type("OddText", (str,), {"__str__": refuse, "__repr__": refuse})
OddNumber = type("OddNumber", (int,), {"__str__": refuse, "__repr__": refuse})


def digest(*arguments):
    return RequiredArguments(lambda first, second: None, ()).digest(*arguments)


@pytest.fixture(autouse=True)
def store():
    with fake_store():
        yield


def test_digest_is_the_same_in_every_process_and_release():
    assert ["2c4bd939", "670c484a"] == [digest("ada"), digest("Zoë", 7)]


@pytest.mark.parametrize(
    "values",
    [
        ("ada", "bob"),
        ("", "0"),
        (0, 1),
        (KEY, uuid.UUID(int=8)),
        (Region.EU, Region.US),
        (Plan.FREE, Plan.PAID),
        ("\udc80", "\udc81"),
        (10**5000, 10**5000 + 1),
    ],
    ids=["text", "empty", "integer", "UUID", "enum", "enum of objects", "surrogate", "huge"],
)
def test_different_things_have_different_digests(values):
    digests = set(map(digest, values))

    assert 2 == len(digests - {None})


def test_digest_survives_json_and_calls_no_code_of_a_subclass():
    assert digest(KEY, Region.EU) == digest(str(KEY), "eu")
    assert digest(OddText("ada"), OddNumber(7)) == digest("ada", "7")


def test_other_values_are_left_out():
    broken_key = uuid.UUID.__new__(uuid.UUID)
    for value in (
        None,
        True,
        1.5,
        datetime.now(UTC),
        {"shop": "ada"},
        object(),
        MagicMock(),
        Proxy(),
        broken_key,
    ):
        assert digest(value) is None
        assert digest("ada") == digest(value, "ada")


def test_sqlalchemy_model_counts_by_its_key_without_a_query():
    class Base(orm.DeclarativeBase):
        pass

    class Shop(Base):
        __tablename__ = "shop"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    statements = []
    with orm.Session(engine) as session:
        shop = Shop(id=7)
        session.add(shop)
        session.commit()  # which expires its attributes
        event.listen(engine, "before_cursor_execute", lambda *details: statements.append(details))
        digests = [digest(shop), digest(Shop()), digest(Shop)]
    engine.dispose()

    assert ([digest(7), None, None], []) == (digests, statements)


DJANGO_MODELS = """
import django
from django.conf import settings
from django.db import connection, models
from django.utils.functional import SimpleLazyObject
from zkcoord.recipes._jobs.tenants import RequiredArguments

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()

class Shop(models.Model):
    class Meta:
        app_label = "shop"

class Branch(models.Model):
    pk = models.CompositePrimaryKey("shop", "town")
    shop = models.ForeignKey(Shop, models.CASCADE)
    town = models.TextField()

    class Meta:
        app_label = "shop"

digest = RequiredArguments(lambda shop: None, ()).digest
assert digest(Shop(id=7)) == digest(7)
assert digest(Branch(shop_id=7, town="Oslo")) != digest(Branch(shop_id=7, town="Rome"))
for odd in Shop(), Shop(id=models.DEFERRED), Shop.objects.all(), SimpleLazyObject(Shop.objects.first):
    assert digest(odd) is None
print("has connected:", connection.connection is not None)
"""


@pytest.mark.system
def test_django_model_counts_by_its_key_without_a_query():
    output = subprocess.check_output([sys.executable, "-c", DJANGO_MODELS], text=True, timeout=PATIENCE_S)

    assert "has connected: False\n" == output


@pytest.mark.parametrize(
    ("path", "function"),
    [
        ("/bill", lambda run_id=None: "ran"),
        ("/bill", lambda *run_ids: "ran"),
        (lambda *_, **__: "/bill", lambda run_id: "ran"),
        ("/bill", functools.wraps(lambda: None)(lambda run_id: "ran")),
    ],
    ids=["default", "any number", "function as the path", "other signature"],
)
def test_calls_that_mean_one_job_are_skipped_in_silence(path, function, caplog):
    bill = once(path, slot="month")(function)

    assert (["ran", None], []) == ([bill("a"), bill("b")], warnings(caplog))


def test_function_whose_signature_cannot_be_read_still_runs_once():
    class Report:
        __signature__ = property(refuse)

        def __call__(self, run_id):
            return "ran"

    report = once("/report", slot="month")(Report())

    assert ["ran", None] == [report("a"), report("b")]


def test_template_ignores_its_other_arguments():
    bill = once("/bill/{tenant}", slot="month")(lambda tenant, run_id: tenant)

    assert ["ada", None, "bob"] == [bill("ada", "a"), bill("ada", "b"), bill("bob", "c")]


def test_other_tenant_is_told_of_a_failed_slot_that_only_one_host_reports():
    bill = once("/bill", slot="month", attempts=1, fail_everywhere=False)(lambda tenant: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        bill("ada")

    assert bill("ada") is None
    with pytest.raises(ConfigError, match="other arguments"):
        bill("bob")


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize(("hours", "is_told"), [(19, True), (21, False)])
def test_name_only_warns_and_only_for_twenty_hours(caplog, monkeypatch, hours, is_told):
    migrate = once("/migrate", slot=SlotName("schema-v7"))(lambda tenant: "ran")
    migrate("ada")
    later = clock.wall() + hours * 3600
    monkeypatch.setattr(clock, "wall", lambda: later)

    assert migrate("bob") is None
    assert is_told == any("'/migrate/{tenant}'" in text for text in warnings(caplog))


@pytest.mark.slow
def test_scheduler_only_warns(caplog):
    bill = once("/bill", slot="1s")(lambda tenant: None)

    with Scheduler(functools.partial(bill, "ada")), Scheduler(functools.partial(bill, "bob")):
        wait_until(lambda: any("other arguments" in text for text in warnings(caplog)))

    assert not any(record.levelno >= logging.ERROR for record in caplog.records)
