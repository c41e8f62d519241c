"""An application for gunicorn with gevent, beside Sentry and OpenTelemetry. All that they report stays in memory."""

import json
import os
import time
from pathlib import Path

import sentry_sdk
from opentelemetry import trace
from opentelemetry.instrumentation.redis import RedisInstrumentor
from opentelemetry.instrumentation.sqlite3 import SQLite3Instrumentor
from opentelemetry.instrumentation.threading import ThreadingInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.integrations.redis import RedisIntegration
from sentry_sdk.integrations.wsgi import SentryWsgiMiddleware

import zkcoord
from zkcoord import otel

errors = []


class InMemory(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) and "exception" in event:
            errors.append(event["exception"]["values"][-1]["type"])


sentry_sdk.init(
    "http://key@sentry.invalid/1",
    transport=InMemory,
    spotlight=False,
    traces_sample_rate=1.0,
    integrations=[RedisIntegration()],
    auto_enabling_integrations=False,  # they would import each framework that other tests need
)
provider, spans = TracerProvider(), InMemorySpanExporter()
provider.add_span_processor(BatchSpanProcessor(spans))
trace.set_tracer_provider(provider)
for instrumentor in ThreadingInstrumentor(), RedisInstrumentor(), SQLite3Instrumentor():
    instrumentor.instrument()
    assert instrumentor.is_instrumented_by_opentelemetry
otel.instrument()

Lock = getattr(zkcoord, os.environ["LOCK_CLASS"])


def count():
    """Return the next number. Without exclusion, numbers come twice."""
    with Lock("/count", timeout=40) as grant, Path("count").open("a") as file:
        number = file.tell()
        time.sleep(0.06)
        grant.check()
        file.write("x")
    return number


def lose():
    """Hold a lock until it is broken. Return whether the holder was told, and what the two tools have seen."""
    try:
        with Lock("/lose", timeout=40) as grant:
            Path("token").symlink_to(str(grant.token))
            is_told = grant.lost.wait(40)
    except zkcoord.GrantLostError:
        sentry_sdk.capture_exception()
    provider.force_flush()
    return is_told, errors, [span.instrumentation_scope.name for span in spans.get_finished_spans()]


@SentryWsgiMiddleware
def application(environ, start):
    body = json.dumps({"/count": count, "/lose": lose}[environ["PATH_INFO"]]()).encode()
    start("200 OK", [("Content-Length", str(len(body)))])
    return [body]
