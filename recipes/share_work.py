"""recipes/share_work.py: works on a queue; with arguments, adds them as items."""

import signal
import sys
import time

from zkcoord.recipes import Item, WorkQueue


def send(item: Item) -> None:
    # With the newline in the same string, the lines of several threads do not mix.
    print(f"sending {item.data.decode()}, attempt {item.attempt}\n", end="", flush=True)
    time.sleep(1)  # your work goes here
    print(f"sent {item.data.decode()}\n", end="", flush=True)


with WorkQueue("/examples/mail") as queue:
    if len(sys.argv) > 1:
        queue.put_many(mail.encode() for mail in sys.argv[1:])
    else:
        for signum in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signum, lambda *_: queue.stop())
        print("waiting for items", flush=True)
        queue.run(send, workers=2)
