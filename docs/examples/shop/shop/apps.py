import zkcoord
from django.apps import AppConfig
from django.db import connection


class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        zkcoord.configure(client=connection)  # the store of all locks and jobs; this does not connect yet
