"""The cases for semaphores and read/write locks on Redis and PostgreSQL. Each store's plain lock comes first."""

from bisect import bisect

from tests.tools.bench.cases import Case, cycles, figure
from tests.tools.bench.stores import after_long_wait


def requests(lab, subjects, size):
    """Ten processes, whose threads hold a permit for 10 ms each. Requests are scripts or statements."""
    found = {}
    for subject in subjects:
        for permits in (5, 50):
            with lab.workers(subject, 10) as workers:
                for seconds in (size.contended_s / 2, 2 * size.contended_s):  # the first round warms up
                    for worker in workers:
                        worker.send("share", permits, permits // 5, seconds)
                    answers = [worker.answer() for worker in workers]
            threads = [waits for _, each in answers for waits in each]
            grants = sorted(got for waits in threads for _, got in waits)
            most = max(
                bisect(grants, got) - bisect(grants, began) - 1 for one in threads for began, got in one
            )
            found[f"{subject}, {permits} of {len(threads)}"] = {
                "requests for a grant": figure([sum(count for count, _ in answers) / len(grants)]),
                "grants of a thread, fewest": figure([min(map(len, threads))]),
                "grants of a thread, most": figure([max(map(len, threads))]),
                "most grants in one wait": figure([most]),
            }
    return found


CASES = {}
for store, kind in (("redis", "Redis"), ("postgres", "Sql")):
    plain, permit = f"{kind}Lock", f"{kind}Semaphore"
    CASES |= {
        f"permits-free-{store}": Case(
            "a free permit or read lock", (plain, permit, f"{kind} read lock"), cycles
        ),
        f"permits-wake-{store}": Case(
            "hand-over of a permit after a wait of 10 s", (plain, permit), after_long_wait
        ),
        f"permits-requests-{store}": Case("twice as many contenders as permits", (permit,), requests),
    }
