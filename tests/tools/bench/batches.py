"""The cases for a batch job: it gathers 1,000 or 10,000 tasks, each of which takes a free lock and releases it."""

import json
import subprocess
import sys
from functools import partial
from itertools import product

from tests.tools.bench.cases import Case, _summed_up
from tests.tools.bench.processes import ROOT, environment_of, kind_of


def address_of(lab, subject):
    if subject == "zkcoord":
        return lab.server.hosts
    if subject == "SqlLock":
        return f"postgresql+psycopg://postgres@{lab.postgres}/postgres"
    return f"redis://{lab.redis.hosts}"


def batch(way, lab, subjects, size):
    """Each batch has a new process, so that it reuses no memory of an earlier one."""
    samples, program = {}, [sys.executable, "-m", "tests.tools.bench.batch_worker"]
    for _, subject, count in product(range(size.contended_rounds), subjects, (size.tasks // 10, size.tasks)):
        kind = kind_of(subject)
        command = [*program, kind, way, address_of(lab, kind), lab.path(), str(count)]
        output = subprocess.check_output(command, cwd=ROOT, env=environment_of(subject))
        for name, value in json.loads(output).items():
            samples.setdefault(f"{subject}, {count:,}", {}).setdefault(name, []).append(value)
    for found in samples.values():
        for name in ("skipped", "failed"):
            found[name] = [sum(found[name])]  # a median would hide one bad round
    return _summed_up(samples)


SUBJECTS = ("redis-py", "RedisLock", "SqlLock", "zkcoord")
CASES = {
    "batch": Case("1,000 and 10,000 tasks acquire a free lock each", SUBJECTS, partial(batch, "acquire")),
    "batch-tries": Case("1,000 and 10,000 tasks try a free lock each", SUBJECTS, partial(batch, "try")),
}
