"""`backup.py DATABASE` saves a dump from the service at $DATABASES. It knows nothing of zkcoord."""

import gzip
import os
import shutil
import signal
import sys
from datetime import date
from urllib.request import urlopen


def finish_first(*_):
    """A deployment waits for the backup, which is cheaper than starting again. A second TERM aborts it."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    print("got TERM: finishing this backup first", flush=True)


signal.signal(signal.SIGTERM, finish_first)
database = sys.argv[1]
name = f"{database}-{date.today()}.sql.gz"
with urlopen(f"{os.environ['DATABASES']}/{database}/dump") as dump, gzip.open(f"{name}.part", "wb") as file:
    shutil.copyfileobj(dump, file)
os.rename(f"{name}.part", name)
print("saved", name)
