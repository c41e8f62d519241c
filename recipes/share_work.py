"""recipes/share_work.py: each item goes to one free worker."""

from zkcoord.recipes import WorkQueue

with WorkQueue("/examples/mail", name="mailer") as queue:
    queue.put(b"to: ada")
    queue.put(b"to: grace", priority=10)  # lower comes first; the default is 100
    for _ in range(2):
        with queue.claim(timeout=5.0) as item:
            item.check()  # before each critical step
            print(item.data.decode())
