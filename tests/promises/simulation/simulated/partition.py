"""A holder is cut off from all servers while another client waits: what happens when."""

from random import Random

from tests.promises.simulation.simulated.client import virtual_time
from tests.promises.simulation.simulated.plan import Disturbance, Plan, Round
from tests.promises.simulation.simulated.tolerated import TICK_S
from tests.promises.simulation.simulated.world import User, World

#: Seconds between two looks at the grants.
STEP_S = 0.05


class _Partitioned(World):
    def __init__(self, plan: Plan, drops: bool) -> None:
        super().__init__(plan)
        self.drops = drops
        self.events: dict[str, float] = {}

    def partition(self, user: User, length_s: float) -> None:
        """Nothing gets through, on this connection or on a new one."""
        scheduler, client, began = self.scheduler, user.client, self.scheduler.now
        hold = self.live[0].hold

        def block() -> None:
            if self.drops:
                client.wire.up.cut()
            else:
                client.wire.up.stall(began + length_s)

        def on_event(event: str) -> None:
            if event == "attempt" and scheduler.now < began + length_s:
                scheduler.after(0.0, block)

        def look() -> None:
            status, since_s = hold.status().value, scheduler.now - began
            if status != "HELD" or self.events:
                self.events.setdefault(status, since_s)
            if self.grants > 1:
                self.events.setdefault("next", since_s)

        self.stall_connection(user, length_s)
        client.on_event = on_event
        for step in range(round((length_s + 10) / STEP_S)):
            scheduler.after(step * STEP_S, client.run, look)


def timeline(seed: int, timeout_s: float, length_s: float, *, drops: bool) -> dict[str, float]:
    """
    Return the holder's changes of status, and "next" for the waiter's grant, in seconds since the partition began.

    With `drops`, an attempt to connect during the partition runs into its timeout. Without, it succeeds at its end.
    """
    holder = Round(0.0, ("/a",), "lock", 0, None, hold_s=length_s + 31)
    waiter = Round(3.0, ("/a",), "lock", 0, None, hold_s=1.0)
    fault = Disturbance("partition", 0, Random(seed).uniform(10, 20), length_s, "grant")
    plan = Plan(
        seed, TICK_S, timeout_s, "lock", (0.0, 0.0), ((holder,), (waiter,)), (fault,), lists_servers=True
    )
    with virtual_time():
        world = _Partitioned(plan, drops)
        world.run()
    return world.events
