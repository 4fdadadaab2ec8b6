from django.db import transaction
from django.forms import modelform_factory
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from .models import Order
from .tasks import send_receipt

OrderForm = modelform_factory(Order, fields=["email"])


@require_POST
def create_order(request: HttpRequest) -> JsonResponse:
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    with transaction.atomic():
        order = form.save()
        job = send_receipt.enqueue_on_commit(order.pk)
    return JsonResponse({"order": order.pk, "job": job.id}, status=201)


urlpatterns = [path("orders", create_order)]
