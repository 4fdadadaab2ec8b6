"""`batchq check --replay` tests the unfinished jobs against the code, and the commands that send plain JSON."""

import pytest

from batchq import App

HEAD = """
from dataclasses import dataclass
from decimal import Decimal
import pydantic
from batchq import App
app = App()
"""
TERMS = "@dataclass\nclass Terms:\n    {}: int = 0\n"
OLD = TERMS.format("discount") + "@app.job\ndef charge(invoice, fee: Decimal, terms: Terms): 1 / 0"
BROKEN = """
class Terms(pydantic.BaseModel):
    @pydantic.model_validator(mode="before")
    def rename(cls, data):
        return data["rebate"]
"""
CATALOG = """
catalog = {}
@app.on_worker_start
def load():
    print("loading")
    catalog["a"] = 5
class Order(pydantic.BaseModel):
    sku: str
    @pydantic.model_validator(mode="after")
    def is_known(self):
        assert catalog[self.sku]
        return self
@app.job(validate=True)
def order(order: Order): ...
"""


def write(here, code, name="billing"):
    (here / f"{name}.py").write_text(HEAD + code)
    return f"{name}:app"


@pytest.fixture
def store(url, prefix):
    with App(url, prefix=prefix) as app:
        yield app


def enqueue(store, count=1, **options):
    scope = {"App": lambda: store, "__name__": __name__}
    exec(HEAD.replace("from batchq import App", "") + OLD, scope)
    for number in range(count):
        scope["charge"].options(job_id=f"j{number}", **options).enqueue(7, "2.50", scope["Terms"](30))


@pytest.mark.parametrize(
    ("code", "why"),
    [
        (OLD.replace("invoice,", "invoice_id,"), None),
        (OLD.replace("def charge", "def bill"), "handler 'charge': not registered"),
        (OLD.replace("Terms):", "Terms, order):"), "missing a required argument: 'order'"),
        (OLD.replace("invoice, fee: Decimal", "fee: Decimal, invoice"), "args[0] was sent as 'invoice'"),
        (OLD.replace("discount", "rebate"), "args[2].discount was sent"),
        (OLD.replace("terms: Terms", "terms"), "args[2]: the value was sent as an annotated type"),
        (OLD.replace("fee: Decimal", "fee: tuple"), "args[1]: Expected `array`"),
        (OLD.replace("@app.job", f"{BROKEN}@app.job"), "KeyError: 'rebate'"),
    ],
)
def test_replay_finds_each_kind_of_unfit_job(run, here, store, code, why):
    enqueue(store, delay="1h")
    before = store.get("j0")
    report = run("check", write(here, code), "--replay", "--json").ended(1 if why else 0).json
    assert report["checked"] == 1
    assert [(one["id"], why in one["why"]) for one in report["mismatches"]] == ([("j0", True)] if why else [])
    assert store.get("j0") == before


def test_replay_shortens_a_long_list_and_names_the_queues_that_it_skips(run, here, store):
    enqueue(store, 13)
    store.enqueue("resize", queue="images")
    lines = run("check", write(here, OLD.replace("discount", "rebate")), "--replay").ended(1).out.splitlines()
    assert lines[10].startswith("3 more (charge): args[2].discount was sent")
    assert lines[11:] == [
        "Skipped 1 job in queue images, for which this app has no handler.",
        "0 of 13 jobs fit this code.",
    ]


def test_replay_tests_the_rows_of_a_pack(run, here, store):
    code = "def row({}): ...\n@app.job(batch=10, signature=row)\ndef load(jobs): ..."
    (here / "rows.csv").write_text("sku\na\nb\n")
    run("import", "rows.csv", "--job", "load", "--pack", env={"BATCHQ_APP": write(here, code.format("sku"))}).ended(0)
    assert run("check", "billing:app", "--replay").ended(0).out == "1 of 1 jobs fit this code.\n"
    assert "'code'" in run("check", write(here, code.format("code"), "changed"), "--replay").ended(1).out


@pytest.mark.process
def test_show_names_the_parameter_and_the_command_that_finds_a_parked_job(run, here, store):
    enqueue(store)
    store.enqueue("resize", queue="images", job_id="unknown")
    app = write(here, OLD.replace("invoice, fee: Decimal", "fee: Decimal, invoice"))
    run("start", app, "-n", "1", "--burst", "-q", "default,images").ended(0)
    shown = " ".join(run("show", "j0").ended(0).out.split())
    assert "args[0] was sent as 'invoice', but would arrive as 'fee'. Keep the old order" in shown
    report = run("check", app, "--replay", "--json").ended(1).json
    assert sorted(one["id"] for one in report["mismatches"]) == ["j0", "unknown"]


def test_enqueue_refuses_a_value_that_a_worker_would_park(run, here, store):
    env = {"BATCHQ_APP": write(here, OLD)}
    run("enqueue", "charge", "--args", '[7, "much", {}]', env=env).ended(2, "args[1]: expected a")
    assert not list(store.jobs())
    assert not run("enqueue", "charge", "--args", '[7, "2.50", {}]', env=env).ended(0).err


def test_enqueue_leaves_a_validator_that_raises_to_the_worker(run, here, store):
    run("enqueue", "order", "--args", '[{"sku": "a"}]', env={"BATCHQ_APP": write(here, CATALOG)}).ended(0)
    assert [job.args for job in store.jobs()] == [[{"sku": "a"}]]


def test_replay_runs_the_start_hooks_before_it_blames_a_validator(run, here, store):
    enqueue(store)
    app = write(here, OLD + CATALOG)
    assert "loading" not in run("check", app, "--replay").ended(0).err
    store.enqueue("order", [{"sku": "a"}])
    store.enqueue("order", [{"sku": "b"}], job_id="bad")
    done = run("check", app, "--replay").ended(1)
    assert done.out == "bad (order): KeyError: 'b'\n2 of 3 jobs fit this code.\n"
