from django.db import connection
from django.http import JsonResponse
from django.views.decorators.http import require_POST
from zkcoord import AcquireTimeoutError, ConnectionLostError, GrantLostError, SqlLock, hold_until_commit

from shop.models import Order


@require_POST
def add_item(request, number, price):
    """Add an item to an order. Without the lock, two requests could read the same total, and one item would be free."""
    try:
        with hold_until_commit(SqlLock(f"/shop/orders/{number}", timeout=10.0), connection):
            order, _ = Order.objects.get_or_create(pk=number)
            order.item_set.create(price=price)
            order.total += price
            order.save()
    except AcquireTimeoutError:
        return JsonResponse({"error": "another request is working on this order"}, status=409)
    except ConnectionLostError, GrantLostError:
        return JsonResponse({"error": "look at the order before you try again"}, status=503)
    return JsonResponse({"total": order.total})
