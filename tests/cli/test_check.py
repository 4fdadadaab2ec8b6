"""`batchq check`, and how commands find and load the app."""

from pathlib import Path

import pytest

from tests.cli.apps import SHOP_APP
from tests.support.commands import Run
from tests.support.startup import python_path


@pytest.fixture
def shop(here: Path) -> Path:
    """Write a module `shop` that defines an App `app`."""
    (here / "shop.py").write_text(SHOP_APP)
    return here


def test_check_lists_handlers_settings_and_store(run: Run, shop: Path, url: str) -> None:
    report = run("check", "shop:app", "--json", env={"BATCHQ_LEASE": "9s"}).ended(0).json
    assert [
        (handler["name"], handler["queue"], handler["max_attempts"], handler["timeout_ms"])
        for handler in report["handlers"]
    ] == [
        ("deliver", "mail", 8, 30_000),
        ("fetch", "default", 5, None),
    ]
    assert report["settings"]["lease"] == {"value": "9s", "source": "BATCHQ_LEASE"}
    assert report["settings"]["grace"] == {"value": "5s", "source": "default"}
    assert report["store"]["url"] == url
    text = run("check", "shop:app", env={"BATCHQ_REMEMBER": "2h"}).ended(0).out
    for word in ("deliver", "mail", "30s", "fetch", "job_id_ttl", "2h", "BATCHQ_URL", "batchq config"):
        assert word in text
    assert "lease" not in text
    assert "\n  check " in run("--help").out


def test_check_refuses_a_concurrency_that_start_refuses(run: Run, shop: Path) -> None:
    done = run("check", "shop:app", env={"BATCHQ_CONCURRENCY": "9"})
    assert done.code != 0
    assert "9 jobs at once, but handler 'deliver'" in done.out + done.err


@pytest.mark.parametrize("source", ["flag", "variable", "file"])
def test_app_can_be_named_by_argument_variable_or_pyproject(run: Run, shop: Path, source: str) -> None:
    args, env = (), {}
    if source == "flag":
        args = ("shop:app",)
    elif source == "variable":
        env = {"BATCHQ_APP": "shop:app"}
    else:
        (shop / "pyproject.toml").write_text('[tool.batchq]\napp = "shop:app"\n')
    assert run("check", *args, "--json", env=env).ended(0).json["app"] == "shop:app"


@pytest.mark.parametrize("command", [("check",), ("start", "-n", "1")])
def test_missing_app_argument_is_a_usage_error(run: Run, command: tuple[str, ...]) -> None:
    run(*command).refused(2, "no app given", "BATCHQ_APP", "[tool.batchq]")


@pytest.mark.parametrize("command", [("check",), ("start", "-n", "1")])
@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("shop:ap", "has no 'ap'; did you mean shop:app?"),
        ("shop:app.deliver", "has no 'app.deliver'"),
        ("shop:other", "'other' is of type int, not a batchq App"),
        ("shop:make", "'make' is of type function, not a batchq App"),
        ("shpo:app", "shpo: no such module; similar names in "),
        ("shop.tasks:app", "shop.tasks: no such module"),
        ("nowhere.at.all:app", "nowhere: no such module"),
    ],
)
def test_app_that_is_not_found_exits_with_3_and_a_suggestion(
    run: Run, shop: Path, command: tuple[str, ...], spec: str, expected: str
) -> None:
    run(*command, spec).refused(3, expected)


@pytest.mark.parametrize(
    ("spec", "suggestion"),
    [
        ("shop.py:app", "use shop:app"),
        ("./shop.py", "use shop:app"),
        ("src/shop.py:jobs", "use src.shop:jobs"),
        ("shop:", "use shop:app"),
        (":app", "use module:app"),
        ("shop:app()", "module:app"),
        ("a b:c", "app"),
    ],
)
def test_malformed_app_path_is_refused_with_the_correct_form(run: Run, shop: Path, spec: str, suggestion: str) -> None:
    run("check", spec).refused(2, suggestion)


def test_module_name_alone_selects_its_only_app(run: Run, shop: Path) -> None:
    run("check", "shop").ended(0)
    (shop / "single.py").write_text("from batchq.app import App\njobs = App()\n")
    run("check", "single").ended(0)
    (shop / "double.py").write_text("from batchq.app import App\na = App()\nb = App()\n")
    run("check", "double").ended(3, "double:a", "double:b")


BROKEN = {
    "raises": ("import helper\n", "def go():\n    return {}['key']\n\ngo()\n", "KeyError: 'key'", "return {}['key']"),
    "missing": ("import stripes_not_there\n", "", "No module named 'stripes_not_there'", "import stripes_not_there"),
    "syntax": ("def f(:\n", "", "SyntaxError", "def f(:"),
    "exits": ("import sys\nsys.exit(7)\n", "", "sys.exit(7)", "sys.exit(7)"),
    "library": ("import json\njson.loads('{')\n", "", "JSONDecodeError", "json.loads('{')"),
    "twice": (
        "from batchq.app import App\napp = App()\n@app.job\ndef f(): ...\n@app.job(name='f')\ndef g(): ...\n",
        "",
        "registered twice",
        "@app.job(name='f')",
    ),
    "setting": ("from batchq.app import App\napp = App(lese='3s')\n", "", "lese: no such setting", "App(lese='3s')"),
}


@pytest.mark.slow_variants("command1-(?!raises)")
@pytest.mark.parametrize("fault", BROKEN)
@pytest.mark.parametrize("command", [("check",), ("start", "-n", "1")])
def test_import_failure_shows_only_the_users_frames(run: Run, here: Path, fault: str, command: tuple[str, ...]) -> None:
    module, helper, error, line = BROKEN[fault]
    (here / "broken.py").write_text(module)
    (here / "helper.py").write_text(helper)
    done = run(*command, "broken:app").ended(3, "batchq: error: broken", error, line, str(here))
    for internal in ("importlib", "loading.py", "site-packages", "registry.py", "json/"):
        assert internal not in done.err
    assert done.out == ""
    if command == ("check",):
        debugged = run(*command, "broken:app", env={"BATCHQ_DEBUG": "1"})
    else:
        debugged = run(*command, "broken:app", "--debug")
    assert (debugged.code, "Traceback" in debugged.err) == (3, True)


@pytest.mark.parametrize(
    ("env", "expected"),
    [
        ({"BATCHQ_LEESE": "3s"}, ("BATCHQ_LEESE: no such setting", "BATCHQ_LEASE")),
        ({"BATCHQ_LEASE": "x"}, ("lease", "from BATCHQ_LEASE")),
        ({"BATCHQ_PROCESSES": "0"}, ("processes", "from BATCHQ_PROCESSES")),
    ],
)
@pytest.mark.parametrize("command", [("start", "shop:app"), ("check", "shop:app"), ("status",), ("enqueue", "deliver")])
def test_invalid_environment_variable_stops_every_command(
    run: Run, shop: Path, env: dict[str, str], expected: tuple[str, ...], command: tuple[str, ...]
) -> None:
    run(*command, env=env).refused(2, *expected)


def test_commands_use_the_apps_store_when_no_url_is_set(run: Run, shop: Path, tmp_path: Path) -> None:
    own = f"spool:{tmp_path / 'own'}"
    (shop / "owner.py").write_text(f"from batchq.app import App\napp = App({own!r})\n")
    env = {"BATCHQ_URL": "", "BATCHQ_APP": "owner:app"}
    run("enqueue", "deliver", "--no-check", env=env).ended(0)
    assert run("status", "--json", env=env).ended(0).json["store"]["url"] == own
    run("status", env={"BATCHQ_URL": "", "BATCHQ_APP": "nothing:app"}).ended(3, "--url")


@pytest.mark.parametrize("flags", [(), ("--app", "broken:app")])
def test_import_is_refused_if_its_app_cannot_be_loaded(run: Run, here: Path, flags: tuple[str, ...]) -> None:
    (here / "broken.py").write_text("import os\nKEY = os.environ['SHOP_KEY']\n")
    (here / "rows.csv").write_text("number,paid\n1,false\n")
    command, env = ("import", "rows.csv", "--job", "load"), {"BATCHQ_APP": "broken:app"}
    run(*command, *flags, env=env).ended(2, "SHOP_KEY", "Nothing was imported")
    assert not run("jobs", "--json").ended(0).out
    run(*command, "--no-check", env=env).ended(0)
    assert run("jobs", "--json").ended(0).json["job"] == "load"


ORDERS = """
from batchq import App, current_job

app = App()
mail = app.job(name="mail")(print)

@app.job(durable=True)
def fulfil(is_approved):
    job = current_job()
    mail.enqueue("outside a step")
    print("noise")
    if is_approved:
        {change}
    job.step("ship", int)
    job.wait_for("review")
"""


@pytest.mark.process
def test_replay_lists_the_jobs_that_new_code_does_not_fit(run: Run, here: Path) -> None:
    (here / "orders.py").write_text(ORDERS.format(change="pass"))
    for number, arguments in enumerate(("[true]", "[false]")):
        run("enqueue", "fulfil", "--args", arguments, "--id", f"order-{number}").ended(0)
    run("start", "orders:app", "-n", "1", "--burst").ended(0)
    before = run("jobs", "--json").out
    assert run("check", "orders:app", "--replay").ended(0).out == "2 of 2 jobs fit this code.\n"
    (here / "changed.py").write_text(ORDERS.format(change='job.step("reserve", open, "reserved", "x")'))
    report = run("check", "changed:app", "--replay", "--json").ended(1).json
    assert (report["checked"], [one["id"] for one in report["mismatches"]]) == (2, ["order-0"])
    assert "The step 'reserve' is new" in report["mismatches"][0]["why"]
    assert (run("jobs", "--json").out, (here / "reserved").exists()) == (before, False)
    (here / "hooked.py").write_text(ORDERS.format(change="pass") + "app.on_worker_start(lambda: 1 / 0)")
    run("check", "hooked:app", "--replay").ended(3, "ZeroDivisionError")


def test_doctor_prints_the_warnings_of_check(run: Run, here: Path) -> None:
    code = "import batchq, uuid\napp = batchq.App()\n@app.job(validate=True)\ndef load(key: {}): ...\n"
    (here / "wrong.py").write_text(code.format("str | uuid.UUID"))
    (here / "right.py").write_text(code.format("uuid.UUID"))
    [warning] = run("check", "wrong:app", "--json").ended(0).json["warnings"]
    assert warning in [one["text"] for one in run("doctor", "wrong:app", "--json").lines]
    assert "annotation" not in run("doctor", "right:app").out


def test_src_layout_is_reported_once_with_a_remedy(run: Run, here: Path) -> None:
    (here / "src").mkdir()
    (here / "src/stock.py").write_text("import batchq\napp = batchq.App()\n@app.job\ndef load(count: int): ...\n")
    (here / "rows.csv").write_text("count\n1\n")
    command, env = ("import", "rows.csv", "--job", "load", "--types", "handler"), {"BATCHQ_APP": "stock:app"}
    assert run(*command, env=env).ended(2).err.count("PYTHONPATH=src") == 1
    env["PYTHONPATH"] = python_path("src")
    assert "1 jobs enqueued" in run(*command, env=env).ended(0).out
