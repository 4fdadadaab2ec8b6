"""`runs --arg`, and the order of the matches of --search."""

import pytest

from batchq import App
from batchq.admin import search
from batchq.cli import main
from tests.support.commands import Run


@pytest.mark.parametrize("held", [2, 200])
def test_jobs_lists_exact_matches_first(scene, url, capsys, monkeypatch, held):
    monkeypatch.setattr(search, "MAX_HELD", held)
    partial = [scene.pending(f"p{number}", event=f"evt_8{number}") for number in range(5)]
    scene.pending("exact", event="evt_8")
    for limit, expected in (("0", ["exact", *partial]), ("2", ["exact", "p0"])):
        assert main(["jobs", "--search", "evt_8", "-n", limit, "--url", url]) == 0
        assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:]] == expected
    main(["jobs", "--search", "evt_8", "-n", "1", "--json", "--url", url])
    assert '"p0"' in capsys.readouterr().out


def test_runs_are_found_by_argument_and_exact_matches_come_first(run: Run, url, here):
    (here / "shop.py").write_text("import batchq\napp = batchq.App()\n@app.job\ndef bill(customer): pass\n")
    with App(url) as app:
        exact, partial = app.enqueue("bill", [4711]).id, app.enqueue("bill", [14711]).id
    run("start", "shop:app", "-n", "1", "--burst").ended(0)
    found = run("runs", "--arg", "customer=4711", "--json", env={"BATCHQ_APP": "shop:app"}).ended(0)
    assert [one["job_id"] for one in found.lines] == [exact]
    run("runs", "--arg", "customer=4711").ended(0, "1 run could not be examined", "BATCHQ_APP")
    run("runs", "--arg", "4711").refused(2, "tenant=acme")
    assert exact in run("runs", "--search", "4711", "-n", "1").out
    assert run("runs", "--search", "4711", "-n", "1", "--json").json["job_id"] == partial


def test_jobs_looks_for_exact_matches_among_a_limited_number_and_says_so(scene, url, capsys, monkeypatch):
    monkeypatch.setattr(search, "MAX_RANKED", 3, raising=False)
    for number, event in enumerate(["evt_80", "evt_8", "evt_81", "evt_82", "evt_8"]):
        scene.pending(f"j{number}", event=event)
    assert main(["jobs", "--search", "evt_8", "--url", url]) == 0
    out, err = capsys.readouterr()
    assert [line.split()[0] for line in out.splitlines()[1:]] == ["j1", "j0", "j2", "j3", "j4"]
    assert "only among the first 3 matches" in err
    main(["jobs", "--search", "evt_81", "--url", url])
    assert "only among" not in capsys.readouterr().err
