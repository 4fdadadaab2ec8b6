"""The recipes for loading a database run against PostgreSQL."""

import openpyxl

from tests.docs.pages import DOCS, blocks
from tests.docs.reader import Page, Reader
from tests.support.dependencies import require
from tests.support.program import Program


def test_bad_row_fails_alone(tmp_path, postgres):
    page = Page(pools={"warehouse:app": "warehouse.py"})
    with Reader(tmp_path, page, {}) as reader:
        reader.env |= postgres.env
        for block in blocks(DOCS / "import-database.md"):
            reader.read(block)
        reader.finish()
    assert postgres.execute("SELECT number FROM orders ORDER BY 1") == [(1,), (3,)]
    [_, failed] = openpyxl.load_workbook(tmp_path / "failed.xlsx").active.values
    assert "orders_total_check" in failed[1]
    assert failed[3:] == ("2", "Bo Chen", "-4.10")


def test_feed_makes_the_table_equal_the_second_file(tmp_path, postgres):
    with Reader(tmp_path, Page(pools={"shop:app": "shop.py"}), {}) as reader:
        reader.env |= postgres.env
        for block in blocks(DOCS / "feeds.md"):
            reader.read(block)
        reader.finish()
    expected = [("oat", "1.20"), ("rye", "1.80"), ("tea", "3.90")]
    assert postgres.execute("SELECT sku, price::text FROM prices ORDER BY 1") == expected
    assert postgres.execute("SELECT * FROM stock") == [("tea", 5)]


SHOP = """
from django.db import models

class Warehouse(models.Model):
    customer_id = models.IntegerField()
    code = models.TextField()

class Shipment(models.Model):
    customer_id = models.IntegerField()
    reference = models.TextField()
    warehouse = models.ForeignKey(Warehouse, models.PROTECT)
    weight = models.DecimalField(max_digits=5, decimal_places=1)
"""
UPLOAD = """
import os
import django
from django.conf import settings
from django.core.management import call_command

database = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
settings.configure(INSTALLED_APPS=["batchq.django", "shop"], DATABASES={"default": database})
django.setup()
call_command("migrate", run_syncdb=True, verbosity=0)
from shipping import Shipment, Warehouse, app, save_shipment

theirs, _, _ = [Warehouse.objects.create(customer_id=n, code=code) for n, code in [(8, "3"), (7, "1"), (7, "2")]]
Shipment.objects.create(customer_id=8, reference="A", warehouse=theirs, weight=9)
with app.testing() as jobs:
    imported = app.import_file("upload.csv", save_shipment, metadata={"customer_id": 7})
    jobs.run_pending()
    print([row[1] for row in imported.failed().rows][0], imported.progress().dead)
print(*Shipment.objects.order_by("id").values_list("customer_id", "reference", "warehouse__code"))
"""


def test_django_handler_finds_a_record_by_its_code_and_fails_a_row_alone(tmp_path, postgres):
    require("django")
    [code] = [block.text for block in blocks(DOCS / "import-database.md") if block.title == "shipping.py"]
    rows = "Reference,Warehouse,Weight\nA,1,2.5\nB,3,1\nC,2,1000000\n"
    files = {"shop/__init__.py": "", "shop/models.py": SHOP, "shipping.py": code, "upload.py": UPLOAD}
    done = Program(tmp_path, files | {"upload.csv": rows}, **postgres.env).run("upload.py")
    assert done.stdout.endswith("there is no warehouse 3 2\n(8, 'A', '3') (7, 'A', '1')\n")
