"""APScheduler's job store, with jobs whose arguments are objects of zkcoord."""

from contextlib import contextmanager

from apscheduler.schedulers.background import BackgroundScheduler
from common import recipes

import zkcoord


@contextmanager
def _scheduler(file):
    scheduler = BackgroundScheduler(timezone="UTC")
    scheduler.add_jobstore("sqlalchemy", url=f"sqlite:///{file}")
    scheduler.start(paused=True)
    try:
        yield scheduler
    finally:
        scheduler.shutdown()


def add(file):
    with _scheduler(file) as scheduler:
        for thing in (zkcoord.ZkLock("/lock"), recipes.Counter("/counter"), recipes.RunOnce("/job")):
            scheduler.add_job("builtins:repr", "interval", days=1, args=[thing], id=thing.path)


def store_again(file):
    with _scheduler(file) as scheduler:
        for job in scheduler.get_jobs():
            job.modify()


def paths(file):
    with _scheduler(file) as scheduler:
        return sorted(job.args[0].path for job in scheduler.get_jobs())
