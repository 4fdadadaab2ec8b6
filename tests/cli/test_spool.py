"""The `batchq spool` commands that inspect, repair and move a spool."""

import os
from pathlib import Path

import pytest

from tests.support.commands import JobFactory, Run
from tests.support.facilities import accepts_non_utf8_names
from tests.support.spools import ingest


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "spool"


def drop(path: Path, name: str, text: str) -> None:
    (path / "inbox" / "tmp" / name).write_text(text)
    (path / "inbox" / "tmp" / name).rename(path / "inbox" / "new" / name)


def test_check_passes_on_a_healthy_spool(run: Run, scene: JobFactory) -> None:
    scene.dead("d")
    scene.active("a")
    assert "no problems remain" in run("spool", "check").ended(0).out
    found = run("spool", "check", "--json").ended(0).json
    assert found["well"]
    assert {one["level"] for one in found["findings"]} <= {"note"}


def test_check_reports_problems_and_repair_fixes_them(run: Run, scene: JobFactory) -> None:
    scene.pending("p")
    run("spool", "sql", "--write", "UPDATE tally SET n_pending=5").ended(0)
    broken = run("spool", "check").ended(1, "--repair to fix the problems marked repairable")
    assert "repairable  1 queues with incorrect job counts" in broken.out
    assert "repaired    1 queues with incorrect job counts" in run("spool", "check", "--repair").ended(0).out
    assert "repair" not in run("spool", "check").ended(0).out


def test_commands_refuse_a_missing_spool_without_creating_it(run: Run, tmp_path: Path) -> None:
    run("spool", "check", "--spool", str(tmp_path / "none"), "--repair").refused(4, "found nothing there")
    for command in (("dump",), ("vacuum",), ("sql", "SELECT 1"), ("ls",), ("cat", "x"), ("salvage", "new")):
        run("spool", *command, "--spool", str(tmp_path / "none")).refused(4, "expected a")
    assert not (tmp_path / "none").exists()


def test_dump_and_load_copy_a_spool_with_edits(run: Run, scene: JobFactory, tmp_path: Path) -> None:
    scene.dead("d")
    scene.pending("p")
    scene.delayed("z")
    dumped = run("spool", "dump").ended(0)
    assert len(dumped.lines) > 4
    new = str(tmp_path / "new")
    changed = dumped.out.replace('"state":"dead"', '"state":"pending"')
    assert run("spool", "load", "-", "--spool", new, stdin=changed).ended(0).out == "3 jobs\n"
    listed = run("jobs", "--url", f"spool:{new}", "--json").ended(0).lines
    assert {one["id"]: one["state"] for one in listed} == {"d": "pending", "p": "pending", "z": "delayed"}
    run("spool", "check", "--spool", new).ended(0)
    run("spool", "load", "-", "--spool", new, stdin=changed).refused(1, "expected an empty spool")
    run("spool", "load", "-", "--spool", str(tmp_path / "x"), stdin="{}\n").refused(
        2, "dump: line 1: expected batchq_dump"
    )


def test_dump_warns_of_the_jobs_that_it_leaves_in_the_inbox(run: Run, scene: JobFactory, path: Path) -> None:
    scene.pending("p")
    assert run("spool", "dump").ended(0).err == ""
    drop(path, "order.json", '{"job":"send"}\n')
    assert "leaves out 1 jobs in the inbox" in run("spool", "dump").ended(0).err


def test_ls_and_cat_show_jobs_and_inbox_files(run: Run, scene: JobFactory, path: Path) -> None:
    scene.pending("p", queue="mail", job="send", n=1)
    scene.dead("d")
    drop(path, "order.json", '{"job":"send"}\n')
    top = run("spool", "ls").ended(0).out
    assert "inbox/new/" in top
    assert "mail/pending/" in top
    assert run("spool", "ls", "mail/pending", "--json").ended(0).lines[0]["path"] == "mail/pending/p"
    assert "inbox/new/order.json" in run("spool", "ls", "inbox/new").ended(0).out
    assert "default/dead/d" in run("spool", "ls", "default").ended(0).out
    run("spool", "ls", "nowhere").refused(2, "no such location")
    if accepts_non_utf8_names(path):
        (path / "inbox" / "new" / os.fsdecode(b"a\xff")).touch()
        assert "inbox/new/a\\udcff" in [one["path"] for one in run("spool", "ls", "inbox/new", "--json").ended(0).lines]
        (path / "inbox" / "new" / os.fsdecode(b"a\xff")).unlink()
    assert run("spool", "cat", "inbox/new/order.json").ended(0).out == '{"job":"send"}\n'
    assert run("spool", "cat", "mail/pending/p").ended(0).json["kwargs"] == {"n": 1}
    # The output of `cat` can be dropped into the inbox to recreate the job.
    drop(path, "own.json", '{"job":"send","id":"own","queue":"mail","max":2,"timeout":3000,"keep":4000,"args":["x"]}')
    ingest(scene.store)
    drop(path, "again.json", run("spool", "cat", "own").ended(0).out.replace('"id":"own"', '"id":"q"'))
    ingest(scene.store)
    again = scene.store.get("mail", "q")
    assert again is not None
    assert (again.job, again.args) == ("send", ["x"])
    assert (again.max_attempts, again.timeout_ms, again.keep_ms) == (2, 3000, 4000)
    run("spool", "cat", "none").refused(1, "no such job")
    run("spool", "cat", "inbox/../queue.db").refused(1, "expected inbox/<folder>/<file>")


def test_cat_accepts_ids_and_queues_that_are_named_like_a_state(run: Run, scene: JobFactory) -> None:
    scene.pending("p", queue="active", n=1)
    run("spool", "cat", "dead").refused(1, "no such job")
    scene.pending("p", queue="pending", n=2)
    scene.pending("dead", queue="mail", n=3)
    paths = {"active/pending/p": 1, "pending/pending/p": 2, "mail/pending/dead": 3, "pending/dead": 3, "dead": 3}
    assert [job["kwargs"]["n"] for job in run("spool", "cat", *paths).ended(0).lines] == list(paths.values())


@pytest.mark.parametrize("place", ["pending/mail/a:1", "mail/a:1/pending", "a:1/pending", "pending/a:1", "mail/a:1"])
def test_cat_accepts_the_state_anywhere_in_a_path(run: Run, scene: JobFactory, place: str) -> None:
    scene.pending("a:1", queue="mail", n=1)
    assert run("spool", "cat", place).ended(0).json["kwargs"] == {"n": 1}


def test_rejected_file_can_be_corrected_and_accepted(run: Run, scene: JobFactory, path: Path) -> None:
    drop(path, "order.json", '{"job":')
    ingest(scene.store)
    assert "accept" in run("spool", "check").ended(1).out
    [name] = [one for one in os.listdir(path / "inbox" / "bad") if not one.endswith(".why")]
    run("spool", "accept", name).refused(1, "still invalid")
    (path / "inbox" / "bad" / name).write_text('{"job":"send"}')
    assert run("spool", "accept", name).ended(0).out == f"1 jobs from {name}\n"
    run("spool", "check").ended(0)
    assert ingest(scene.store).jobs == 1


def test_sql_reads_statements_from_stdin_and_is_read_only_by_default(run: Run, scene: JobFactory) -> None:
    scene.pending("p")
    text = "SELECT id\n  FROM job;\nSELECT n_pending, paused FROM tally;"
    assert run("spool", "sql", "--json", stdin=text).ended(0).lines == [{"id": "p"}, {"n_pending": 1, "paused": 0}]
    run("spool", "sql", "DELETE FROM job").refused(2, "use --write to allow changes")
    assert run("spool", "sql", "SELECT id, owner FROM job").ended(0).out.split() == ["id", "owner", "p"]


def test_salvage_copies_jobs_and_vacuum_shrinks_the_spool(run: Run, scene: JobFactory, tmp_path: Path) -> None:
    scene.pending("p")
    scene.store.close()
    assert "1 jobs saved" in run("spool", "salvage", str(tmp_path / "new")).ended(0).out
    assert run("jobs", "--url", f"spool:{tmp_path / 'new'}", "--json").ended(0).json["id"] == "p"
    run("spool", "sql", "--write", stdin="CREATE TABLE filler AS SELECT zeroblob(100000);\nDROP TABLE filler;").ended(0)
    done = run("spool", "vacuum", "--json").ended(0).json
    assert done["after"] < done["before"]


def test_share_grants_and_revokes_group_access(run: Run, scene: JobFactory, path: Path) -> None:
    group = str(os.getgid())
    assert f"members of {group} may drop files" in run("spool", "share", group).ended(0).out
    assert (path / "inbox" / "new").stat().st_mode & 0o7777 == 0o3770
    assert "no problems remain" in run("spool", "check").ended(0).out
    run("spool", "share", "--off").ended(0)
    assert (path / "inbox" / "new").stat().st_mode & 0o7777 == 0o700
    run("spool", "share").refused(2, "expected a GROUP, or --off")
    run("spool", "share", "no-such-group").refused(2, "not a group on this host")


def test_status_counts_inbox_files_and_explains_rejected_ones(run: Run, scene: JobFactory, tmp_path: Path) -> None:
    spool = tmp_path / "spool"
    (spool / "inbox" / "new" / "a.json").write_text('{"job":"deliver"}\n')
    found = run("spool", "status", "--json").ended(0).json
    assert (found["path"], found["exists"], found["files"], found["jobs"], found["bad"]) == (str(spool), True, 1, 1, 0)
    (spool / "inbox" / "new" / "b.json").write_text("{")
    scene.store.promote("default")
    ingest(scene.store)
    found = run("spool", "status", "--json").ended(0).json
    assert (found["files"], found["bad"]) == (0, 1)
    [rejected] = found["moved_aside"]
    assert rejected["file"].endswith("b.json")
    assert "line 1" in rejected["why"]
    assert rejected["why"] in run("spool", "status").ended(0).out
    nowhere = tmp_path / "nowhere"
    assert run("spool", "status", "--spool", str(nowhere), "--json").ended(0).json["exists"] is False
    assert not nowhere.exists()
