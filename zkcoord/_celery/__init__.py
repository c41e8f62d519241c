"""The parts of `zkcoord.celery` that import no Celery: a task's `options`, and its `place` in the store."""
