"""recipes/follow_a_setting.py: every process has the newest value."""

from zkcoord.recipes import ConfigWatch, update

with ConfigWatch("/examples/limit", parse=int) as watch:
    update("/examples/limit", lambda data: b"100")
    watch.wait_for(lambda config: config.value == 100, timeout=10.0)
    print("limit:", watch.get().value)  # needs no network
