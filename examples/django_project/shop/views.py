from django.db import transaction
from django.forms import modelform_factory
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.shortcuts import render
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from batchq.django import app

from .forms import DigestForm
from .models import Endpoint, Order
from .tasks import deliver, send_digest, send_receipt

OrderForm = modelform_factory(Order, fields=["email"])


@csrf_exempt
@require_POST
def create_order(request: HttpRequest) -> JsonResponse:
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    with transaction.atomic():
        order = form.save()
        job = send_receipt.enqueue_on_commit(order.pk)
        for endpoint in Endpoint.objects.all():
            deliver.enqueue_on_commit(endpoint.url, {"type": "order.created", "order": order.pk})
    return JsonResponse({"order": order.pk, "job": job.id}, status=201)


def digest(request: HttpRequest) -> HttpResponse:
    form = DigestForm(request.POST or None)
    if not form.is_valid():
        return render(request, "digest.html", {"form": form})
    data = form.cleaned_data
    name = f"digest:{data['email']}"
    if "stop" in request.POST:
        app.delete_schedule(name)
        return render(request, "digest.html", {"form": form, "message": "Your digest is stopped."})
    app.save_schedule(send_digest.bind(data["email"]), name=name, cron=data["cron"], timezone=data["timezone"])
    next_runs = [f"{run:%A, %d %B, %H:%M %Z}" for run in data["next_runs"]]
    return render(request, "digest.html", {"form": form, "message": "Your next digests:", "next_runs": next_runs})
