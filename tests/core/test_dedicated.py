"""How the `dedicated` setting is read, how it divides a pool's queues, and which tables are refused."""

import pytest

from batchq import App, ConfigError
from batchq.admin.stats import slots_of
from batchq.core.checks.pool_checks import check_pool
from batchq.core.settings import config
from batchq.core.settings.dedicated import MAIN, divide, largest_group, serving

TABLE = {"mail": {}, "hooks": {"processes": 2, "concurrency": 50}}
QUEUES = ("default", "hooks", "mail", "reports")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = "[tool.batchq]\nprocesses = 4\n[tool.batchq.dedicated]\nmail = {}\nhooks = {processes = 2, concurrency = 50}"
    (tmp_path / "pyproject.toml").write_text(text)


@pytest.fixture
def app():
    app = App("memory:")
    app.job(name="send", queue="mail")(print)
    app.job(name="deliver", queue="hooks", threads=True)(print)
    app.job(name="load", queue="reports", batch=10)(print)
    return app


def load(environ=None, **flags):
    return config.load(flags, environ=environ or {})


def groups(settings):
    return {
        name: (" ".join(dict(own.queues)), own.processes, own.concurrency)
        for name, own in divide(settings, QUEUES).items()
    }


def test_main_workers_serve_every_other_queue():
    assert groups(load()) == {MAIN: ("default reports", 4, 1), "hooks": ("hooks", 2, 50), "mail": ("mail", 1, 1)}


def test_every_spelling_gives_the_same_table(tmp_path):
    table = load().dedicated
    (tmp_path / "pyproject.toml").unlink()
    text = "hooks:concurrency=50:processes=2, mail"
    assert load(dedicated=text).dedicated == load({"BATCHQ_DEDICATED": text}).dedicated == table
    assert App("memory:", dedicated=TABLE).settings.dedicated == table


def test_flag_replaces_the_whole_table():
    assert groups(load(dedicated="reports")) == {MAIN: ("default hooks mail", 4, 1), "reports": ("reports", 1, 1)}
    assert groups(load(dedicated="none")) == {MAIN: (" ".join(QUEUES), 4, 1)}


def test_entry_does_not_decide_whether_a_queue_is_served():
    assert groups(load(queues=["default:3", "mail"])) == {MAIN: ("default", 4, 1), "mail": ("mail", 1, 1)}
    assert divide(load(queues=["default:3", "mail"]), QUEUES)[MAIN].queues == (("default", 3),)
    assert groups(load(dedicated="mial")) == {MAIN: (" ".join(QUEUES), 4, 1)}


def test_there_are_no_main_workers_if_no_queue_is_left(app):
    settings = load(queues=["mail", "hooks"])
    assert groups(settings) == {"hooks": ("hooks", 2, 50), "mail": ("mail", 1, 1)}
    check_pool(app.registry, settings)


@pytest.mark.parametrize(
    ("flags", "environ", "sizes"),
    [
        ({"processes": "1", "concurrency": "200"}, {}, (1, 200)),
        ({"processes": "1"}, {}, (1, 50)),
        ({}, {"BATCHQ_CONCURRENCY": "9"}, (2, 9)),
    ],
)
def test_size_overrides_the_entry_of_the_only_queue(flags, environ, sizes):
    assert groups(load(environ, queues=["hooks"], **flags)) == {MAIN: ("hooks", *sizes)}


def test_size_that_would_be_ignored_is_refused_with_flags_that_work(app):
    with pytest.raises(ConfigError, match="with --dedicated hooks:processes=3:concurrency=50 --dedicated mail:proc"):
        check_pool(app.registry, load(queues=["mail", "hooks"], processes="3"))
    with pytest.raises(ConfigError, match="BATCHQ_PROCESSES would have no effect"):
        check_pool(app.registry, load({"BATCHQ_PROCESSES": "3"}, queues=["mail"], dedicated="mail"))


def test_refusal_of_a_size_beside_the_flag_does_not_advise_a_further_flag(app):
    with pytest.raises(ConfigError, match=r"replace -n and every --dedicated with --dedicated mail:processes=3$"):
        check_pool(app.registry, load(queues=["mail"], dedicated="mail", processes="3"))


def test_check_of_a_table_includes_the_main_workers(app):
    with pytest.raises(ConfigError, match="concurrency: 9 jobs at once"):
        check_pool(app.registry, load(dedicated="hooks", concurrency="9"))


@pytest.mark.parametrize(
    ("value", "words"),
    [
        ({"hooks": 200}, "hooks = { processes = 2 } or hooks = { concurrency = 200 }"),
        (["mail"], "not a table"),
        ({"mail": {"processes": 0}}, "from 1 to 256"),
        ({"mail": {"processes": True}}, "from 1 to 256"),
        ({"mail": {"workers": 2}}, "unknown key 'workers'"),
        ({"no spaces": {}}, "no spaces"),
    ],
)
def test_bad_table_is_refused(value, words):
    with pytest.raises(ConfigError, match="dedicated") as caught:
        App("memory:", dedicated=value).settings  # noqa: B018
    assert words in str(caught.value)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("hooks:200", "hooks:processes=2 or hooks:concurrency=200"),
        ("mail,mail", "twice"),
        ("mail:processes=1:processes=2", "mail:processes=2"),
        ("mail:processes=two", "from 1 to 256"),
        ("mail,concurrency=5", "has no queue"),
    ],
)
def test_bad_flag_is_refused(text, words):
    with pytest.raises(ConfigError, match=words):
        load(dedicated=text)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("mail:concurrency=5", "'send'.*thread-safe.*give the entry processes"),
        ("reports:concurrency=5", "'load'.*batch handler.*give the entry processes"),
        ("mail:processes=253", "257 workers.*at most 256"),
    ],
)
def test_table_that_the_app_cannot_run_is_refused(app, text, words):
    with pytest.raises(ConfigError, match=words):
        check_pool(app.registry, load(dedicated=text))


def test_concurrent_main_workers_are_advised_an_entry_that_works(app):
    app.job(name="other", threads=True)(print)
    with pytest.raises(ConfigError, match="`--dedicated mail`"):
        check_pool(app.registry, load(concurrency="5", dedicated="reports"))
    with pytest.raises(ConfigError, match=r"by adding reports to the dedicated setting \(from .*pyproject.toml"):
        check_pool(app.registry, load(concurrency="5"))
    check_pool(app.registry, load(concurrency="5", dedicated="reports,mail"))


def test_largest_group_counts_only_served_entries():
    assert largest_group(load(processes="1"), QUEUES) == 2
    assert largest_group(load(processes="1"), ["default", "mail"]) == 1


def test_tools_count_each_group_separately():
    workers = [{"state": "busy"}, {"state": "idle"}, {"dedicated": "hooks", "concurrency": 50, "running": 7}]
    entries = {"hooks": {"processes": 1, "concurrency": 50}}
    report = {"queues": ["default", "hooks"], "processes": 3, "concurrency": 1, "workers": workers}
    report["dedicated"] = entries
    assert slots_of([report]) == (8, 52, "main workers 1 of 2, hooks 7 of 50")
    found = [one for queue in QUEUES for one in serving([report], queue)]
    sizes = [(one["processes"], one["concurrency"], len(one["workers"])) for one in found]
    assert sizes == [(2, 1, 2), (1, 50, 1)]
