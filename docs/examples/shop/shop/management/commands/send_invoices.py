"""
Each host's crontab has this line, and one host writes the invoices:

    0 3 * * * /srv/shop/bin/python /srv/shop/manage.py send_invoices
"""

from django.core.management.base import BaseCommand
from django.db import transaction
from zkcoord.recipes import once

from shop.alerts import alert
from shop.models import Invoice, Item


class Command(BaseCommand):
    help = "Write an invoice for each order that has new items."

    def handle(self, *args, **options):
        count = send_invoices()
        if count is not None:  # None: another host has done this run
            self.stdout.write(f"{count} invoices")


@once("/shop/jobs/invoices", slot="0 3 * * *", slot_arg="slot", on_end=alert)
def send_invoices(slot):
    new_items: dict[int, list[Item]] = {}
    for item in Item.objects.filter(invoice=None):
        new_items.setdefault(item.order_id, []).append(item)
    for order, items in new_items.items():
        with transaction.atomic():
            amount = sum(item.price for item in items)
            invoice = Invoice.objects.create(slot=slot, order_id=order, amount=amount)
            invoice.item_set.add(*items)
    return len(new_items)
