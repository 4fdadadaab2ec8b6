"""Eight workers import a customer's files into a copy of examples/uploads."""

import json

import pytest

from tests.examples.projects import Project

pytestmark = [pytest.mark.slow, pytest.mark.process]

UPLOAD = """
from django.contrib.auth.models import User
from django.core.files import File
from django.core.management import call_command
from stock.models import Category
from stock.views import save_upload

call_command("migrate")
call_command("migrate", run_syncdb=True)
Category.objects.create(name="Tools")
save_upload(User.objects.create_user("acme"), File(open("stock.csv", "rb")), "token")
"""
REPORT = """
import json
from batchq.django import app
from stock.models import Product, Upload

upload = Upload.objects.get()
failed = [row[3:] for row in app.get_import(upload.name, **upload.owner).failed().rows]
print(json.dumps([list(Product.objects.values_list("sku", "name", "quantity", "category__name")), failed]))
"""
POSTGRESQL = """
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": %r, "CONN_MAX_AGE": 60}}
"""
#: The position and the value of each kind of bad cell.
FAULTS = [(0, ""), (1, "x" * 201), (2, "many"), (2, -1), (2, 10**12), (3, "Tols")]


@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
def test_only_the_bad_rows_fail(database, tmp_path, request):
    project = Project("uploads", tmp_path)
    if database == "postgresql":
        postgres = request.getfixturevalue("postgres")
        project.env |= postgres.env
        project.append("settings.py", POSTGRESQL % postgres.name)
    rows = [[f"SKU-{number:04}", f"Anvil {number}", number, "Tools"] for number in range(3000)]
    bad = rows[50::100]
    for row, (place, value) in zip(bad, FAULTS * 5, strict=True):
        row[place] = value
    project.append("stock.csv", "SKU,Name,Quantity,Category\n")
    project.append("stock.csv", "".join(",".join(map(str, row)) + "\n" for row in rows))
    project.append("upload.py", UPLOAD)
    project.append("report.py", REPORT)

    project.run("python manage.py shell -c 'import upload'")
    project.run("python manage.py batchq start -n 8 --burst")
    saved, failed = json.loads(project.run("python manage.py shell -v 0 -c 'import report'"))
    assert sorted(saved) == [row for row in rows if row not in bad]
    assert sorted(failed) == sorted(list(map(str, row)) for row in bad)


SECOND_UPLOAD = """
save_upload(User.objects.get(), File(open("later.csv", "rb")), "token")
"""
QUANTITIES = "from stock.models import Product; print(list(Product.objects.order_by('sku').values_list('quantity')))"


def test_later_upload_wins(tmp_path):
    project = Project("uploads", tmp_path)
    # This keeps the first file open for as long as the example's limit would keep a large one.
    tasks = project.folder / "stock/tasks.py"
    assert "max_pending=20_000" in tasks.read_text()
    tasks.write_text(tasks.read_text().replace("max_pending=20_000", "max_pending=500"))
    for name, numbers, quantity in (("stock.csv", range(1500), 1), ("later.csv", range(1480, 1500), 2)):
        project.append(name, "SKU,Name,Quantity\n" + "".join(f"{number:04},Anvil,{quantity}\n" for number in numbers))
    project.append("upload.py", UPLOAD + SECOND_UPLOAD)
    project.append("report.py", QUANTITIES)

    project.run("python manage.py shell -c 'import upload'")
    project.run("python manage.py batchq start -n 8 --burst")
    assert project.run("python manage.py shell -v 0 -c 'import report'").strip() == str([(1,)] * 1480 + [(2,)] * 20)
