"""A customer's later upload wins, whatever holds up the earlier one."""

from io import BytesIO

import openpyxl
import pytest
from django.db import OperationalError

from batchq import Dead
from batchq.django import app
from stock.models import Product, Upload
from stock.tasks import NOT_READ, read_upload

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def fail_once(monkeypatch):
    def patch(owner, name, error):
        def fail(*args, **kwargs):
            monkeypatch.setattr(owner, name, original)
            raise error

        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, fail)

    return patch


@pytest.fixture
def send(upload, batchq_jobs):
    """Upload these rows, and run the jobs that can start at once."""

    def send(rows):
        page = upload("products.csv", f"SKU,Name,Quantity\n{rows}".encode())
        batchq_jobs.run_pending()
        return page

    return send


def test_file_waits_for_the_earlier_file(send, fail_once, stock, batchq_jobs):
    fail_once(app, "import_file", OSError())
    send("A-1,Anvil,1\nA-2,Magnet,1")
    send("A-1,Anvil,2")
    batchq_jobs.run_for("1h")
    assert stock() == {"A-1": 2, "A-2": 1}


def test_row_waits_only_for_the_earlier_row_of_its_product(send, fail_once, stock, batchq_jobs):
    fail_once(Product.objects, "update_or_create", OperationalError())
    send("A-1,Anvil,1")
    send("A-1,Anvil,2\nA-2,Magnet,2")
    assert stock() == {"A-2": 2}
    batchq_jobs.run_for("1h")
    assert stock() == {"A-1": 2, "A-2": 2}


def test_corrected_row_waits_for_the_earlier_row(client, upload, send, fail_once, stock, batchq_jobs):
    fail_once(Product.objects, "update_or_create", OperationalError())
    page = send("A-1,Anvil,1\nA-1,Anvil,many")
    workbook = openpyxl.load_workbook(BytesIO(client.get(f"{page}/failed.xlsx").getvalue()))
    [cell] = [cell for cell in workbook.active[2] if cell.value == "many"]
    cell.value = 2
    corrected = BytesIO()
    workbook.save(corrected)
    upload("failed.xlsx", corrected.getvalue())
    batchq_jobs.run_for("1h")
    assert stock() == {"A-1": 2}


@pytest.mark.parametrize("step", [(app, "import_file"), (Product.objects, "update_or_create")], ids=["file", "row"])
def test_customers_do_not_wait_for_each_other(step, client, django_user_model, send, fail_once):
    fail_once(*step, OSError())
    send("A-1,Anvil,1")
    client.force_login(django_user_model.objects.create_user("initech"))
    send("A-1,Stapler,2")
    assert list(Product.objects.values_list("customer__username", "quantity")) == [("initech", 2)]


@pytest.mark.parametrize(("later", "quantity", "messages"), [("", 1, []), ("A-1,Anvil,2", 2, [NOT_READ])])
def test_requeued_file_is_read_unless_a_later_one_was(later, quantity, messages, send, fail_once, stock, batchq_jobs):
    fail_once(app, "import_file", Dead("The disk has failed."))
    send("A-1,Anvil,1")
    first = Upload.objects.get()
    if later:
        send(later)
    app.requeue(first.key, queue=read_upload.queue)
    batchq_jobs.run_pending()
    first.refresh_from_db()
    assert (stock(), first.messages) == ({"A-1": quantity}, messages)
