"""
What jobs and elections keep on a `store`, as in `sharing`: `write` stores it, `read` goes on with it.

What is read does not depend on the day on which it is read.
"""

from contextlib import suppress

from common import PATIENCE_S, command, listing, outcome, recipes, run

SCHEDULES = {
    "/records/nightly": "CRON_TZ=Europe/Berlin 30 1 * * *",
    "/records/period": "7h",
    "/records/moved": "CRON_TZ=Asia/Tokyo 0 3 * * mon-fri",
}
NAMED = ("/records/named", "/records/Zoë", f"/records/{'x' * 300}")
SLOTS = ("batch-1", "batch-2", "Zoë / 3")

#: The keys of ``jobs --json`` that show what is stored.
KEYS = ("every", "zone", "next_at", "runs")


def _client(store):
    return None if store == "zookeeper" else store


def _hosts(store):
    return () if store == "zookeeper" else ("--hosts", store)


def write(store):
    hosts = _hosts(store)
    for path, slot in (SCHEDULES | {"/records/moved": "CRON_TZ=UTC 0 1 * * *"}).items():
        recipes.once(path, slot=slot, client=_client(store))(lambda: None)()
    assert not command("reschedule", *hosts, "--slot", SCHEDULES["/records/moved"], "/records/moved")[0]
    for path in NAMED:
        for slot in SLOTS:
            _run_once(store, path, slot)
    with suppress(ZeroDivisionError):
        recipes.RunOnce("/records/raised", client=_client(store)).run(lambda grant: 1 / 0, slot="batch-1")
    for slot, code in (("batch-1", 0), ("batch-2", 3)):
        words = "--attempts", "1", "--slot-name", slot, "/records/command"
        assert code == run("run", *hosts, *words, "--", "sh", "-c", f"exit {code}")[0]
    _lead(store)


def read(store):
    jobs = {job["path"]: job for job in listing("jobs", *_hosts(store), "/records")}
    found = {path: {key: job[key] for key in KEYS} for path, job in jobs.items()}
    for path in SCHEDULES:
        found[f"schedule of {path}"] = outcome(_keeps_schedule, store, path, jobs[path]["runs"][0]["slot"])
    for path in (*NAMED, "/records/raised", "/records/command"):
        found[f"slots of {path}"] = [outcome(_run_once, store, path, slot) for slot in (*SLOTS, "batch-4")]
    found["LeaderElection"] = outcome(_lead, store)
    return found


def _run_once(store, path, slot):
    job = recipes.RunOnce(path, client=_client(store), remember=None)
    return job.run(lambda grant: None, slot=recipes.SlotName(slot)).outcome


def _keeps_schedule(store, path, last_slot):
    def call(slot):
        return recipes.once(path, slot=slot, client=_client(store))(lambda: None)()

    return {
        "its last slot": _run_once(store, path, last_slot),
        "another schedule": str(outcome(call, "CRON_TZ=UTC 5 5 * * *")).partition(":")[0],
        "its own": outcome(call, SCHEDULES[path]),
    }


def _lead(store):
    election = recipes.LeaderElection("/led", name="host-1", client=_client(store))
    with election.lead(timeout=PATIENCE_S) as term:
        before = election.leader().value
        term.proclaim("here")
        return [before, election.leader().value]
