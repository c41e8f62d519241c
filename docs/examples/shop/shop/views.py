from django.db import connection
from django.http import JsonResponse
from django.views.decorators.http import require_POST
from zkcoord import (
    AcquireTimeoutError,
    ConnectionLostError,
    GrantLostError,
    SqlLock,
    hold_until_commit,
)

from shop.models import Order


@require_POST
def add_item(request, number, price):
    """Without the lock, two requests could read one total, and an item be free."""
    lock = SqlLock(f"/shop/orders/{number}", timeout=10.0)
    try:
        with hold_until_commit(lock, connection):
            order, _ = Order.objects.get_or_create(pk=number)
            order.item_set.create(price=price)
            order.total += price
            order.save()
    except AcquireTimeoutError:
        return JsonResponse({"error": "another request has this order"}, status=409)
    except ConnectionLostError, GrantLostError:
        return JsonResponse({"error": "check the order before you retry"}, status=503)
    return JsonResponse({"total": order.total})
