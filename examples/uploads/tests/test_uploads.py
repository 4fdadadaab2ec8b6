from datetime import timedelta
from io import BytesIO

import openpyxl
import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.utils import timezone

from stock.models import Category, Upload
from stock.tasks import NOT_READ

# Jobs wait for a commit, and without transaction=True a test never commits.
pytestmark = pytest.mark.django_db(transaction=True)

PRODUCTS = b"SKU,Name,Quantity\nA-100,Anvil,12\nA-200,Rocket skates,many\n"


def test_customer_corrects_a_failed_row(client, upload, stock, batchq_jobs):
    page = upload("products.csv", PRODUCTS)
    batchq_jobs.run_pending()
    assert stock() == {"A-100": 12}
    assert b"1 saved, 1 failed" in client.get(page).content

    workbook = openpyxl.load_workbook(BytesIO(client.get(f"{page}/failed.xlsx").getvalue()))
    [cell] = [cell for cell in workbook.active[2] if cell.value == "many"]
    cell.value = 7
    corrected = BytesIO()
    workbook.save(corrected)
    upload("failed.xlsx", corrected.getvalue())
    batchq_jobs.run_pending()
    assert stock() == {"A-100": 12, "A-200": 7}


def test_customer_can_read_why_rows_failed(client, customer, upload, batchq_jobs):
    tools = Category.objects.create(name="Tools")
    rows = b"SKU,Name,Quantity,Category\nA-1,Anvil,1,Tools\nA-2,Magnet,1,Tols\n,Seed,1,\nA-1,Anvil,5,\n"
    page = upload("products.csv", rows)
    batchq_jobs.run_pending()
    assert list(customer.product_set.values_list("quantity", "category")) == [(5, tools.pk)]
    _, *failed = openpyxl.load_workbook(BytesIO(client.get(f"{page}/failed.xlsx").getvalue())).active.values
    assert [row[1] for row in failed] == [
        'Dead: There is no category "Tols".',
        "Dead: SKU: This field cannot be blank.",
    ]


def test_double_click_makes_one_upload(upload, stock, batchq_jobs):
    assert upload("products.csv", PRODUCTS) == upload("products.csv", PRODUCTS)
    batchq_jobs.run_pending()
    assert stock() == {"A-100": 12}


def test_any_sku_reaches_the_handler(client, upload, stock, batchq_jobs):
    page = upload("products.csv", b"SKU,Name,Quantity\n" + b"A" * 300 + b",Anvil,1\nA\t1,Anvil,2\n")
    batchq_jobs.run_pending()
    assert stock() == {"A\t1": 2}
    _, failed = openpyxl.load_workbook(BytesIO(client.get(f"{page}/failed.xlsx").getvalue())).active.values
    assert "SKU: Ensure this value has at most 40 characters" in failed[1]


@pytest.mark.filterwarnings("ignore:.*these columns are ignored")
def test_page_of_an_expired_import_says_so(client, upload, batchq_jobs):
    page = upload("products.csv", b"SKU,Name,Quantity,Notes\nA-1,Anvil,many,heavy\n")
    batchq_jobs.run_for("8d")
    Upload.objects.update(created_at=timezone.now() - timedelta(days=8))
    text = client.get(page).content.decode()
    assert "kept for 7 days" in text
    assert "these columns are ignored" in text
    assert client.get(f"{page}/failed.xlsx").status_code == 404


@pytest.mark.batchq(schedules=True)
def test_abandoned_upload_is_ended(customer, batchq_jobs):
    abandoned = Upload.objects.create(customer=customer, file=SimpleUploadedFile("products.csv", PRODUCTS))
    Upload.objects.update(created_at=timezone.now() - timedelta(days=2))
    batchq_jobs.run_for("1h")
    abandoned.refresh_from_db()
    assert abandoned.messages == [NOT_READ]
    assert not abandoned.file
