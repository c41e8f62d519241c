"""How a unique task is declared, and the calls that use no store."""

import sys

import pytest
from celery import Celery

from tests.support.subprocesses import programs
from zkcoord import ConfigError
from zkcoord.celery import UniqueTask
from zkcoord.recipes import Reservation
from zkcoord.testing import fake_store

RIGHT = {"unique": "/reports/{n}", "unique_ttl": 60, "unique_until": "end"}


def make(base=UniqueTask, backend="cache+memory://", settings=(), **options):
    def build(n, kind="pdf"):
        return n

    app = Celery(broker="memory://", backend=backend, set_as_current=False)
    app.conf.update(dict(settings))
    given = {name: one for name, one in (RIGHT | options).items() if one is not ...}
    return app.task(base=base, name="shop/build", shared=False, lazy=False, **given)(build)


class Ordinary(UniqueTask):
    unique, unique_ttl = None, 60


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"unique": ...}, "unique='/reports/{report_id}'"),
        ({"unique": True}, "unique='/reports/{report_id}'"),
        ({"unique": ..., "base": Ordinary}, "unique='/reports/{report_id}'"),
        ({"unique": "/reports/{report}"}, "build() has n, kind"),
        ({"unique": ""}, "is empty"),
        ({"unique": lambda self, n: "/a"}, "remove self"),
        ({"unique_ttl": ...}, "unique_ttl=3600"),
        ({"unique_ttl": "1h"}, "a number of seconds"),
        ({"unique_ttl": 0}, "positive"),
        ({"unique_ttl": 86_400_000}, "more than a year"),
        ({"unique_until": ...}, "unique_until='start'"),
        ({"unique_until": "finish"}, "unique_until='start'"),
        ({"backend": "rpc://"}, "ignore_result=True"),
        ({"backend": None, "settings": {"result_backend": "rpc://"}}, "ignore_result=True"),
    ],
)
def test_a_wrong_option_fails_when_the_task_is_made(options, remedy):
    with pytest.raises(ConfigError) as raised:
        make(**options)

    assert remedy in str(raised.value)


def test_rpc_needs_an_ignored_result_in_each_call():
    build = make(backend="rpc://", settings={"task_ignore_result": True})

    with fake_store():
        assert [False, True] == [build.delay(7).is_duplicate for _ in range(2)]
        with pytest.raises(ConfigError, match="rpc://"):
            build.apply_async([7], ignore_result=False)


@pytest.mark.parametrize(
    ("key", "path"),
    [
        ("/reports/{n}/{kind}", "/reports/a%2Fb/pdf"),
        (lambda n: f"reports/{len(n)}/", "/reports/3"),
        (staticmethod(lambda n: "/all"), "/all"),
        ("/all/{n:.1}".format, "/all/a"),
    ],
)
def test_the_place_is_at_the_key_plus_the_name(key, path):
    with fake_store():
        result = make(unique=key).delay(n="a/b")

        assert [result.id] == [one.holder for one in Reservation(f"{path}/shop%2Fbuild").holders()]


@pytest.mark.parametrize("is_eager", [False, True])
def test_a_key_function_must_return_a_path(is_eager):
    with pytest.raises(ConfigError, match="must be str, not NoneType"):
        make(unique=lambda n: None, settings={"task_always_eager": is_eager}).delay(7)


def test_a_class_may_omit_the_init_of_its_base():
    class Forgetful(UniqueTask):
        def __init__(self): ...

    with fake_store():
        build = make(Forgetful)
        assert [False, True] == [build.delay(7).is_duplicate for _ in range(2)]
    with pytest.raises(ConfigError):
        make(Forgetful, unique_until=...)


def test_a_base_for_a_whole_application_makes_ordinary_tasks():
    def work(): ...

    app = Celery(broker="memory://", task_cls=Ordinary, set_as_current=False)
    plain = app.task(name="plain", shared=False)(work)
    unique = app.task(name="unique", shared=False, unique="/a", unique_until="end")(work)

    with fake_store():
        assert [False, False, False, True] == [
            one.delay().is_duplicate for one in (plain, plain, unique, unique)
        ]


@pytest.mark.parametrize("until", ["start", "end"])
def test_eager_and_direct_calls_use_no_store(virtual, memory, use, until):
    use(memory.url)
    build = make(unique_until=until, settings={"task_always_eager": True})

    assert [7, 7, 7] == [build(7), build.apply([7]).get(), build.delay(7).get()]
    assert build.delay(7).is_duplicate is False
    assert not memory.steps


IN_DJANGO = """
import sys, django, zkcoord.recipes, zkcoord.testing
assert "celery" not in sys.modules
from celery import Celery
from celery.contrib.django.task import DjangoTask
from django.conf import settings
from django.db import transaction
from zkcoord.celery import UniqueTask

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
app = Celery(broker="memory://", backend="cache+memory://")

class Base(UniqueTask, DjangoTask): ...

@app.task(base=Base, unique="/reports/{n}", unique_ttl=60, unique_until="end")
def build(n): ...

with zkcoord.testing.fake_store(), app.connection() as broker:
    queue = broker.SimpleQueue("celery")
    with transaction.atomic():
        build.delay_on_commit(7), build.delay_on_commit(7)
        print(queue.qsize())
    print(queue.qsize())
    app.backend.mark_as_revoked(build.delay(7).id)
    with transaction.atomic():
        print(build.delay(7).is_duplicate, build.delay(7).is_duplicate)
    print(build.delay(7).is_duplicate, queue.qsize())
"""


@pytest.mark.system
def test_in_django_a_request_waits_for_the_commit_or_takes_over_inside_atomic():
    done = programs.run([sys.executable, "-c", IN_DJANGO])

    assert "0\n1\nFalse True\nTrue 2\n" == done.stdout, done.stderr
