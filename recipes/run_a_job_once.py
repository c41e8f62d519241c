"""recipes/run_a_job_once.py: one run for each month, whoever asks."""

from zkcoord.recipes import RunOnce

job = RunOnce("/examples/jobs/billing")
for _ in range(2):
    run = job.run(lambda grant: print("billing"), slot="2026-12")
    print(run.outcome)
