"""Run `gunicorn` in this directory, on any number of hosts. Each worker serves requests and runs a scheduler."""

wsgi_app = "shop.wsgi"
workers = 2
threads = 4
graceful_timeout = 600  # longer than the longest job


def post_worker_init(worker):
    from shop.jobs import scheduler  # Django is set up by now

    scheduler.start()


def worker_exit(server, worker):
    from shop.jobs import scheduler

    scheduler.stop()  # waits for the jobs that this worker is running
