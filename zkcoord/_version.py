"""The version. Reading it with `importlib.metadata` would import more code than all of zkcoord."""

VERSION = "2.5.0"
