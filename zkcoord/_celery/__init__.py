"""
The parts of `zkcoord.celery`, which queues a task only once for the same arguments, that do not import Celery.

- `options` reads and checks a task's options.
- `kinds` decides whether a queued task can serve another call.
- `place` manages the entry in the store that shows that a task is queued or running.
- `renewal` renews that entry while the task runs.
- `confirms` checks the broker's settings.
"""
