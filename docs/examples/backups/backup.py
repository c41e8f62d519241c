"""`backup.py DATABASE` saves a dump from the service at $DATABASES. It knows nothing of zkcoord."""

import gzip
import os
import shutil
import sys
from datetime import date
from urllib.request import urlopen

database = sys.argv[1]
name = f"{database}-{date.today()}.sql.gz"
with urlopen(f"{os.environ['DATABASES']}/{database}/dump") as dump, gzip.open(f"{name}.part", "wb") as file:
    shutil.copyfileobj(dump, file)
os.rename(f"{name}.part", name)
print("saved", name)
