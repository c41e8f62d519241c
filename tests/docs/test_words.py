"""A search of the manual for the words that programmers use finds the page with the answer."""

import re

import pytest

from tests.docs.test_pages import DOCS

#: What a reader searches for, and a page that must be among the results.
SEARCHES = {
    "DST": "howto/job-schedules",
    "daylight saving": "howto/job-schedules",
    "time zone": "howto/job-schedules",
    "transient": "reference/errors",
    "troubleshooting": "howto/troubleshooting",
    "privileges": "howto/operate-redis-and-sql",
    "permissions": "howto/operate-redis-and-sql",
    "eviction": "howto/operate-redis-and-sql",
    "caught up": "howto/scheduler",
    "missed run": "howto/scheduler",
    "alert": "howto/when-a-job-fails",
    "retry": "howto/when-a-job-fails",
    "rerun": "howto/run-a-job-once",
    "idempotent": "howto/run-a-job-once",
    "requirements.txt": "installation",
    "Dockerfile": "installation",
    "mutex": "howto/lock",
    "non-blocking": "howto/lock",
    "graceful shutdown": "howto/lock",
    "concurrency": "howto/kinds-of-locks",
    "rate limiting": "concepts/choosing",
    "network partition": "concepts/session-loss",
    "exactly once": "concepts/guarantees",
    "dead letter": "howto/share-work",
    "service discovery": "howto/know-the-others",
    "rolling upgrade": "howto/upgrade-and-back-up",
    "ExceptionGroup": "howto/asyncio",
}


@pytest.mark.parametrize(("words", "page"), SEARCHES.items())
def test_search_finds_the_answer(words, page):
    assert re.search(rf"\b{re.escape(words)}", (DOCS / f"{page}.md").read_text("utf-8"), re.IGNORECASE)
