import zkcoord
from django.apps import AppConfig
from django.db import connection


class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        # The store of all locks and jobs. This does not connect yet.
        zkcoord.configure(client=connection)
