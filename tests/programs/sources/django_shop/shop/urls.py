"""A view that publishes in its transaction."""

from django.core.exceptions import PermissionDenied
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path
from orders import Order

from shop.handlers import events
from shop.models import Step


@transaction.atomic
def take(request):
    order = Order.model_validate_json(request.body)
    Step.objects.create(name="taken", order=repr(order))
    events.publish("orders", order, using=connection)
    if order.total > 100:
        raise PermissionDenied
    return HttpResponse(repr(order), status=202)


urlpatterns = [path("orders", take)]
