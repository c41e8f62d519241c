"""recipes/call_a_function_once.py: every process calls it, and one does the work."""

from zkcoord.recipes import once


@once("/examples/jobs/report", slot="hour")
def report() -> str:
    return "sent"


print("first call:", report())
print("second call:", report())  # None: this hour is done
