from datetime import UTC, datetime
from unittest.mock import patch

import pytest
from standardwebhooks import Webhook

from shop.models import Endpoint, Order
from shop.tasks import send_receipt

# Jobs wait for a commit, and without transaction=True a test never commits.
pytestmark = pytest.mark.django_db(transaction=True)


def test_order_gets_one_receipt(client, batchq_jobs, mailoutbox):
    order_id = client.post("/orders", {"email": "ada@example.org"}).json()["order"]
    batchq_jobs.run_pending()
    assert [mail.to for mail in mailoutbox] == [["ada@example.org"]]

    send_receipt(order_id)
    assert len(mailoutbox) == 1


def test_receipt_is_retried(client, batchq_jobs, mailoutbox):
    client.post("/orders", {"email": "ada@example.org"})
    with patch("shop.tasks.send_mail", side_effect=ConnectionError):
        batchq_jobs.run_pending()
    assert not Order.objects.get().receipt_sent

    batchq_jobs.run_for("1m")
    assert len(mailoutbox) == 1


def test_webhook_is_signed_with_the_endpoints_secret(client, batchq_jobs, httpserver):
    httpserver.expect_request("/hook").respond_with_data()
    endpoint = Endpoint.objects.create(url=f"http://127.0.0.1:{httpserver.port}/hook")
    order_id = client.post("/orders", {"email": "ada@example.org"}).json()["order"]
    batchq_jobs.run_pending()

    [(request, _)] = httpserver.log
    event = Webhook(endpoint.secret).verify(request.data, dict(request.headers))
    assert event == {"type": "order.created", "order": order_id}


@pytest.mark.batchq(schedules=True, start=datetime(2026, 1, 1, tzinfo=UTC))
def test_digest_comes_daily_until_it_is_stopped(client, batchq_jobs, mailoutbox):
    form = {"email": "ada@example.org", "cron": "0 8 * * *", "timezone": "Europe/Berlin"}
    client.post("/digest", form)
    batchq_jobs.run_for("2d")
    assert [mail.subject for mail in mailoutbox] == ["Your digest", "Your digest"]

    client.post("/digest", {**form, "stop": ""})
    batchq_jobs.run_for("2d")
    assert len(mailoutbox) == 2
