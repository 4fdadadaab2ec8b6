"""examples/uploads in Chromium."""

import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager

import openpyxl
import pytest

from tests.support import ROOT
from tests.support.browser import browser, page
from tests.support.commands import environment
from tests.support.dependencies import require
from tests.support.pools import on_redis, on_spool, rig
from tests.support.rig import kill
from tests.support.servers import die_with_parent, free_port
from tests.support.waiting import DEADLINE_S
from tests.support.workbooks import xlsx

__all__ = ["browser", "page", "rig"]
pytestmark = pytest.mark.slow

#: The pools' entry point. An importer stops after each new chunk for as long as the file `hold` exists.
APP = """
import os, pathlib, time
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
from batchq.django.worker import app
from batchq.features.imports.send.part import InputRun
from batchq.features.imports.reports import tracker

def moved(run, moved=InputRun.moved):
    moved(run)
    while run.summary.counts.enqueued and os.path.exists("hold"):
        pathlib.Path(f"held-{run.summary.counts.chunks}-{os.getpid()}").touch()
        time.sleep(0.05)

InputRun.moved, tracker.SAVE_S = moved, 0
"""


class Visitor:
    def __init__(self, page, folder, port):
        self.page, self.folder, self.url = page, folder, f"http://127.0.0.1:{port}"

    def press(self, name):
        self.page.get_by_role("button", name=name, exact=True).click()

    def sees(self, text):
        self.page.get_by_text(text).wait_for()

    def sign_in(self, name):
        self.page.goto(f"{self.url}/login")
        self.page.get_by_label("Username").fill(name)
        self.page.get_by_label("Password").fill("demo")
        self.press("Sign in")
        self.sees("Upload your stock")

    def upload(self, name):
        self.page.goto(self.url)
        self.page.get_by_label("File").set_input_files(self.folder / name)
        self.press("Upload")
        self.page.get_by_role("heading", name=name).wait_for()

    def correct_quantities(self, quantity):
        with self.page.expect_download() as download:
            self.page.get_by_text("Download the failed rows").click()
        download.value.save_as(path := self.folder / "failed.xlsx")
        book = openpyxl.load_workbook(path)
        for row in book.active.iter_rows(min_row=2):
            row[5].value = str(quantity)
        book.save(path)

    def stored_files(self):
        return list(self.folder.glob("var/media/uploads/*"))

    def products(self, customer):
        query = "SELECT sku,name,quantity FROM stock_product JOIN auth_user u ON u.id=customer_id WHERE username=?"
        with closing(sqlite3.connect(self.folder / "var/stock.db")) as db:
            return sorted(map(list, db.execute(query, [customer])))


@contextmanager
def site(rig, page, env, *flags):
    require("django")
    shutil.copytree(ROOT / "examples/uploads", rig.folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("var"))
    port = free_port()
    command = [sys.executable, "manage.py", "demo", "--port", str(port), *flags]
    server = subprocess.Popen(command, cwd=rig.folder, env=env, preexec_fn=die_with_parent)

    def is_listening():
        assert server.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        rig.until(is_listening, "the site listens")
        yield Visitor(page, rig.folder, port)
    finally:
        server.terminate()
        server.wait(DEADLINE_S)


@on_spool
def test_one_command_serves_an_upload_and_its_correction(rig, page):
    env = {name: value for name, value in rig.env().items() if name not in ("BATCHQ_URL", "BATCHQ_SPOOL")}
    with site(rig, page, env) as visitor:
        visitor.sign_in("acme")
        visitor.upload("products.csv")
        visitor.sees("Finished: 3 saved, 2 failed")
        visitor.sees("products.csv (upload 1): these columns are ignored: Notes")
        # This is docs/images/uploads.png.
        page.set_viewport_size({"width": 720, "height": 440})
        page.screenshot(path=rig.folder / "uploads.png")
        visitor.correct_quantities(9)
        visitor.upload("failed.xlsx")
        visitor.sees("Finished: 5 saved, 0 failed")
        assert [row[2] for row in visitor.products("acme")] == [12, 9, 9, 250, 3]
        rig.until(lambda: not visitor.stored_files(), "the files are deleted")


DOUBLE_CLICK = """form => {
    const send = async () => (await fetch(form.action, {method: "POST", body: new FormData(form)})).url;
    return Promise.all([send(), send()]);
}"""

ABANDON = """
from stock.tasks import Upload, end_abandoned_uploads, timedelta, timezone
Upload.objects.filter(pk=3).update(created_at=timezone.now() - timedelta(days=2))
end_abandoned_uploads()
"""


@on_spool
def test_page_explains_a_large_file_a_double_click_a_cancel_and_a_dead_job(rig, page):
    def manage(*args):
        command = [sys.executable, "manage.py", *args]
        subprocess.run(command, cwd=rig.folder, env=rig.env(), check=True, timeout=DEADLINE_S)

    def read_files():
        manage("batchq", "start", "-n", "1", "-q", "uploads", "--burst", "--max-attempts", "1")

    with site(rig, page, rig.env(), "--workers", "0") as visitor:
        visitor.sign_in("acme")
        (rig.folder / "large.csv").write_bytes(bytes(21 * 2**20))
        page.get_by_label("File").set_input_files(rig.folder / "large.csv")
        visitor.press("Upload")
        visitor.sees("larger than 20 MB")

        page.get_by_label("File").set_input_files(rig.folder / "products.csv")
        first, second = page.locator("main form").evaluate(DOUBLE_CLICK)
        assert first == second == f"{visitor.url}/uploads/1"
        assert len(visitor.stored_files()) == 1

        page.goto(first)
        page.evaluate("window.isSamePage = true")
        page.context.set_offline(True)
        visitor.sees("cannot be updated")
        page.context.set_offline(False)
        read_files()
        visitor.sees("Importing: 0 saved, 1 failed, 4 waiting")
        assert page.evaluate("window.isSamePage")
        visitor.press("Cancel")
        visitor.sees("Cancelled: 0 saved, 1 failed, 4 cancelled")
        assert int(page.locator("progress").get_attribute("value")) <= 20

        visitor.upload("products.csv")
        [stored] = visitor.stored_files()
        stored.unlink()
        read_files()
        visitor.sees("We could not finish reading")

        for _ in range(2):
            visitor.upload("products.csv")
        page.goto(f"{visitor.url}/uploads/3")
        manage("shell", "-c", ABANDON)
        visitor.sees("We could not finish reading")
        assert len(visitor.stored_files()) == 1


@on_redis
def test_tables_equal_the_files_after_a_killed_worker_and_a_deployment(rig, page):
    header, folder = ["SKU", "Name", "Quantity"], rig.folder
    acme = [[f"S{n:04}", f"Anvil {n}", n] for n in range(2000)]
    initech = [[f"S{n:04}", f"Stapler {n}", 2 * n] for n in range(600)]
    acme[7][2], acme[1700][2] = "many", -1
    (folder / "stock.csv").write_text("".join(",".join(map(str, row)) + "\n" for row in [header, *acme]))
    (folder / "stock.xlsx").write_bytes(xlsx(Stock=[header, *initech]))
    (folder / "app.py").write_text(APP)

    def start(host):
        return rig.start("--shutdown-timeout", "1s", n=2, queue="rows", BATCHQ_SPOOL=str(folder / host))

    def importer_after(chunks):
        found = rig.until(lambda: list(folder.glob(f"held-{chunks}-*")), f"{chunks} chunks are enqueued")
        return int(found[0].name.rpartition("-")[2])

    with site(rig, page, rig.env(), "--workers", "0") as visitor:
        old = [start("a"), start("b")]
        (folder / "hold").touch()
        visitor.sign_in("acme")
        visitor.upload("stock.csv")
        visitor.sees("Importing: 480 saved, 1 failed")
        assert 20 <= int(page.locator("progress").get_attribute("value")) <= 50
        kill(importer_after(1))
        importer_after(2)
        visitor.sees("Importing: 960 saved, 1 failed")

        tasks = folder / "stock/tasks.py"
        assert 'category: str = "")' in tasks.read_text()
        tasks.write_text(tasks.read_text().replace('category: str = "")', 'category: str = "", colour: str = "")'))
        for pool in old:
            pool.send(signal.SIGTERM)
        for pool in old:
            pool.wait()
        (folder / "hold").unlink()
        visitor.sign_in("initech")
        visitor.upload("stock.xlsx")
        for host in "cd":
            start(host)
        visitor.sees("Finished: 600 saved, 0 failed")
        assert page.request.get(f"{visitor.url}/uploads/1/failed.xlsx").status == 404

        visitor.sign_in("acme")
        page.get_by_text("stock.csv (upload 1)").click()
        visitor.sees("Finished: 1998 saved, 2 failed")
        visitor.correct_quantities(9)
        for customer, outcome in (("initech", "has another owner"), ("acme", "Finished: 2000 saved, 0 failed")):
            visitor.sign_in(customer)
            visitor.upload("failed.xlsx")
            visitor.sees(outcome)
        acme[7][2] = acme[1700][2] = 9
        assert (visitor.products("acme"), visitor.products("initech")) == (acme, initech)
        assert rig.stats("rows").totals["enqueued"] == 2600

        (folder / "hold").touch()
        visitor.upload("stock.csv")
        visitor.sees("Importing: 480 saved")
        with page.expect_response("**/cancel"):
            visitor.press("Cancel")
        (folder / "hold").unlink()
        visitor.sees("Cancelled: 480 saved")


SIGN_IN = """
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
from batchq.django import app

call_command("migrate", verbosity=0)
call_command("migrate", run_syncdb=True, verbosity=0)
client = Client(SERVER_NAME="localhost", raise_request_exception=False)
client.force_login(User.objects.create_user("acme"))
upload_url = client.post("/", {"file": open("products.csv", "rb"), "token": "a"}).url
"""


@pytest.fixture
def shell(tmp_path, starts_processes):
    """Run code in a new process of the site, and return what it prints."""
    require("django")
    shutil.copytree(ROOT / "examples/uploads", tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("var"))

    def shell(code, **variables):
        command = [sys.executable, "manage.py", "shell", "-v", "0", "-c", code]
        env = environment(BATCHQ_SPOOL=str(tmp_path / "spool"), **variables)
        return subprocess.check_output(command, cwd=tmp_path, env=env, text=True, timeout=DEADLINE_S).strip()

    return shell


def test_restart_keeps_the_key_that_signs_sessions(shell):
    code = "from settings import SECRET_KEY; print(SECRET_KEY)"
    assert shell(code) == shell(code) != ""


def test_upload_waits_for_a_worker(shell):
    assert "Waiting to start" in shell(SIGN_IN + "print(client.get(upload_url).content)")


def test_upload_during_an_outage_is_explained(shell):
    code = SIGN_IN + "page = client.get(upload_url); print(page.status_code, page.content)"
    output = shell(code, BATCHQ_URL=f"redis://127.0.0.1:{free_port()}", BATCHQ_ENQUEUE_TIMEOUT="100ms")
    assert output.startswith("503")
    assert "We have your file" in output
