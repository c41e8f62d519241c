"""`python manage.py test`. The fake store gives each test its own locks and job records, in memory."""

from io import StringIO
from unittest.mock import patch

from django.core.management import call_command
from django.test import TestCase
from zkcoord.testing import fake_store

from shop.jobs import write_report
from shop.models import Invoice, Item, Order, Report


class ShopTests(TestCase):
    def setUp(self):
        self.store = self.enterContext(fake_store())
        self.client.post("/orders/1/items/250")

    def test_items_add_up(self):
        response = self.client.post("/orders/1/items/100")

        self.assertEqual(response.json(), {"total": 350})

    def test_nothing_is_committed_after_the_lock_is_lost(self):
        with patch.object(Order, "save", lambda order: self.store.lose("/shop/orders/1")):
            response = self.client.post("/orders/1/items/100")

        self.assertEqual(response.status_code, 503)
        self.assertEqual([item.price for item in Item.objects.all()], [250])

    def test_report_is_written_once(self):
        write_report()
        write_report()

        self.assertEqual([report.revenue for report in Report.objects.all()], [250])

    def test_invoices_are_sent_once_a_night(self):
        call_command("send_invoices", stdout=StringIO())
        self.client.post("/orders/1/items/100")
        call_command("send_invoices", stdout=StringIO())

        self.assertEqual([invoice.amount for invoice in Invoice.objects.all()], [250])
