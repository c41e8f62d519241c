"""The page on Django: its code is the shop's, and its commands work on the shop."""

import re
import shlex
import shutil
import sys

import pytest

from tests.support.servers.databases import Postgres
from tests.support.subprocesses import cli, programs
from tests.support.subprocesses.doc_pages import SHARED_LOCK, read_blocks

DOCS = programs.ROOT / "docs"
BLOCKS = [*read_blocks(DOCS / "howto/django.md")]


@pytest.mark.parametrize(
    "block", [block for block in BLOCKS if block.language == "python"], ids=lambda block: block.not_run
)
def test_each_block_is_from_the_file_that_it_names(block):
    assert block.code in (DOCS / block.not_run.removeprefix("from ")).read_text("utf-8")


@pytest.mark.system
def test_a_failed_job_is_mailed_found_and_run_again(tmp_path):
    def run(line):
        words = [sys.executable if word == "python" else word for word in shlex.split(line)]
        words = [*cli.PROGRAM, *words[1:]] if words[0] == "zkcoord" else words
        done = programs.run(words, cwd=shop, env=variables)
        assert SHARED_LOCK not in done.stdout + done.stderr
        return done.returncode, done.stdout + done.stderr

    check, invoices = (block.code.removeprefix("$ ") for block in BLOCKS if block.language == "console")
    report = (
        "zkcoord run --slot 'CRON_TZ=Europe/Berlin 30 1 * * *' --again /shop/jobs/report --"
        " python manage.py shell -c 'from shop.jobs import write_report; write_report()'"
    )
    shop = shutil.copytree(DOCS / "examples/shop", tmp_path / "shop")
    with (shop / "shop/settings.py").open("a") as settings:
        settings.write("ADMINS = [('', 'admin@example.com')]\n")
        settings.write("EMAIL_BACKEND = 'django.core.mail.backends.console.EmailBackend'\n")
    command = shop / "shop/management/commands/send_invoices.py"
    command.write_text(command.read_text().replace("on_end=alert", "on_end=alert, retry_delay=0"))

    with Postgres() as server:
        database = {
            "PGHOST": "127.0.0.1",
            "PGPORT": str(server.port),
            "PGUSER": "postgres",
            "PGDATABASE": "postgres",
        }
        hosts = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        variables = cli.environment(hosts, TZ="America/Lima", **database)
        variables.pop("DJANGO_SETTINGS_MODULE", None)

        code, said = run("python manage.py send_invoices")  # its tables are missing
        assert (1, 1) == (code, said.count("Subject: [Django] /shop/jobs/invoices has failed")), said
        assert 1 == run(check)[0]

        assert 0 == run("python manage.py migrate")[0]
        assert (0, "0 invoices\n") == run(invoices)
        assert 0 == (result := run(report))[0], result
        assert 0 == (result := run(check))[0], result
        with server.connect() as connection:
            assert (1,) == connection.execute("SELECT count(*) FROM shop_report").fetchone()


#: A site whose replica never catches up. It adds 1 to an order three times for each way to read, and prints the total.
BEHIND_A_ROUTER = """
import shutil, sys
import django, zkcoord
from django.conf import settings

class Router:
    def db_for_read(self, model, **hints):
        return "replica"

    def db_for_write(self, model, **hints):
        return "default"

databases = {name: {"ENGINE": "django.db.backends.sqlite3", "NAME": name} for name in ("default", "replica")}
settings.configure(DATABASES=databases, DATABASE_ROUTERS=[Router()])
django.setup()
from django.db import connection, models

class Order(models.Model):
    total = models.IntegerField(default=0)

    class Meta:
        app_label = "shop"

with connection.schema_editor() as editor:
    editor.create_model(Order)
Order.objects.bulk_create(Order(pk=number) for number in range(1, len(sys.argv)))
shutil.copy("default", "replica")

for number, read in enumerate(sys.argv[1:], 1):
    for _ in range(3):
        order = Order.objects.get(pk=number)
        with zkcoord.hold_until_commit(zkcoord.SqlLock(f"/orders/{number}", client=connection), connection):
            exec(read)
            order.total += 1
            order.save()
    print(Order.objects.using("default").get(pk=number).total)
"""


@pytest.mark.system
def test_advised_reads_lose_no_update_behind_a_router(tmp_path):
    (advice,) = re.findall(r"(?m)^> .*router.*", (DOCS / "howto/django.md").read_text("utf-8"))
    advised = re.findall(r"`(order\b[^`]+)`", advice)

    done = programs.run(
        [sys.executable, "-c", BEHIND_A_ROUTER, "order.refresh_from_db()", *advised], cwd=tmp_path
    )

    assert ["1", "3", "3"] == done.stdout.split(), done.stderr
