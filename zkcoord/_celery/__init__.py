"""
The parts of `zkcoord.celery` that import no Celery.

They are a task's `options`, the `kinds` of its calls, its `place` in the store, and the renewals during its `renewal`.
`confirms` checks the broker's settings.
"""
