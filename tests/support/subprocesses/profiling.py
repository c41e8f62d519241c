"""For programs of tests that use `sys.setprofile` beside greenlets."""

#: Source to run before the first greenlet. `sys.setprofile` prepares no frame of a waiting greenlet, and Python 3.15.1
#: crashes if an exception passes through such a frame. While any event is monitored, Python prepares all that it runs.
ALLOW_PROFILING = """
import sys
sys.monitoring.use_tool_id(sys.monitoring.PROFILER_ID, "tests")
sys.monitoring.set_events(sys.monitoring.PROFILER_ID, sys.monitoring.events.PY_UNWIND)
"""
