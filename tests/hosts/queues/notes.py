"""What the tasks of all queues share. Each case is a job, whose first attempt sends the signal. Redis has the notes."""

import os

import redis

from zkcoord.recipes import once

BROKER = os.environ["BROKER"]


def note(case, text):
    with redis.Redis.from_url(BROKER) as client:
        client.rpush(f"notes:{case}", text)


def is_first(case, attempt):
    note(case, f"attempt {attempt}")
    return attempt == 1


def _on_end(end):
    note(end.path.rpartition("/")[2], end.outcome)


job = once("/jobs/{case}", slot="batch-1", retry_delay=0, attempt="attempt", on_end=_on_end)
