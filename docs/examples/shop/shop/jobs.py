"""Periodic jobs. Every gunicorn worker starts the scheduler, and each planned run happens in one of them."""

from datetime import timedelta

from django.db.models import Sum
from django.utils import timezone
from zkcoord.recipes import Scheduler, once

from shop.alerts import alert
from shop.models import Order, Report


@once("/shop/jobs/report", slot="30 1 * * *", slot_arg="slot", on_end=alert)
def write_report(slot):
    revenue = Order.objects.aggregate(revenue=Sum("total", default=0))["revenue"]
    Report.objects.create(slot=slot, revenue=revenue)


@once("/shop/jobs/cleanup", slot="*/15 * * * *")
def delete_old_reports():
    Report.objects.filter(created__lt=timezone.now() - timedelta(days=90)).delete()


scheduler = Scheduler(write_report, delete_old_reports)
