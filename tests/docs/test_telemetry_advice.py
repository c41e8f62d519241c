"""The manual's settings for Sentry and OpenTelemetry work as printed. All that they report stays in memory."""

import pytest

from tests.support.checks.manual import DOCS
from tests.support.subprocesses.doc_pages import read_blocks
from tests.support.subprocesses.terminals import terminal as terminal

pytestmark = [pytest.mark.system, pytest.mark.servers("embedded")]


def block_with(page, text):
    (code,) = [block.code for block in read_blocks(DOCS / "howto" / page) if text in block.code]
    return code


def output(program):
    assert 0 == program.finish()
    return program.shows(".+")


SENTRY_IN_MEMORY = """
import functools, logging, sentry_sdk

class Printer(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            print(event["exception"]["values"][-1]["value"])
        elif any(item.type == "log" for item in envelope.items):
            print("logs")

sentry_sdk.init = functools.partial(
    sentry_sdk.init, transport=Printer(), spotlight=False, auto_enabling_integrations=False
)
logging.basicConfig(handlers=[logging.NullHandler()])
"""

FAILURES = """
from zkcoord.recipes import LeaderElection, Scheduler, WorkQueue, once

def fail(name, attempt, loop):
    if attempt == 2:
        loop.stop(0)
    raise OSError(f"{name} {attempt}")

@once("/job", slot="1s", attempts=1)
def job():
    scheduler.stop(0)
    raise OSError("job")

scheduler = Scheduler(job)
scheduler.run()
with WorkQueue("/queue") as queue:
    queue.put(b"")
    queue.run(lambda item: fail("item", item.attempt, queue))
election, terms = LeaderElection("/leader"), iter([1, 2])
election.run(lambda term: fail("leader", next(terms), election))
sentry_sdk.flush()
"""

SENTRY = block_with("when-a-job-fails.md", "sentry_sdk")
REPORTED = {"job", "item 1", "item 2", "leader 1", "leader 2"}


@pytest.mark.parametrize(
    ("setup", "reported"),
    [
        (SENTRY, {*REPORTED, "logs"}),
        (SENTRY.replace("event_level", "level=None, event_level"), REPORTED),
        ("sentry_sdk.init()", set()),
    ],
    ids=["as printed", "without logs", "default"],
)
def test_sentry_reports_failures_only_with_its_logging_integration(terminal, setup, reported):
    if pytest.importorskip("sentry_sdk").VERSION.startswith("2."):
        pytest.skip("the manual's advice is for Sentry's SDK 3")

    assert reported == set(output(terminal("-c", SENTRY_IN_MEMORY + setup + FAILURES)))


#: Gives each statement a client span, as a driver's instrumentation does.
POLLS = """
import sqlite3
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from zkcoord import SqlLock, otel

provider.add_span_processor(SimpleSpanProcessor(exporter := InMemorySpanExporter()))
tracer = trace.get_tracer("driver")

def connect():
    connection = sqlite3.connect("locks.db", check_same_thread=False)
    connection.set_trace_callback(lambda _: tracer.start_span("poll", kind=trace.SpanKind.CLIENT).end())
    return connection

otel.instrument()
with SqlLock("/stock", client=connect):
    pass
with tracer.start_as_current_span("request", kind=trace.SpanKind.SERVER):
    tracer.start_span("own query", kind=trace.SpanKind.CLIENT).end()
for span in exporter.get_finished_spans():
    print(span.name)
"""


@pytest.mark.parametrize(("root", "polls"), [("DropClientSpans()", []), ("ALWAYS_ON", ["poll"])])
def test_sampler_drops_polls_and_keeps_locks_and_requests(terminal, root, polls):
    setup = block_with("prometheus.md", "Sampler").replace("DropClientSpans()", root)

    spans = set(output(terminal("-c", setup + POLLS)))

    assert {"zkcoord.wait", "zkcoord.hold", "request", "own query", *polls} == spans
