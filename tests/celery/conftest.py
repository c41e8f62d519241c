from tests.stores.every_store.conftest import hosts_of, use  # noqa: F401
