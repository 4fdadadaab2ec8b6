"""A seeded month of daily exports. After each one, the handler's table must equal the file, apart from reported rows.

To try other seeds, set BATCHQ__TEST_SEEDS to a range such as 100-600, or to the one seed that failed.
"""

import json
import random
import warnings
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import count
from unittest.mock import patch

import openpyxl
import pytest

from batchq import App
from batchq.core.formats.states import State
from batchq.core.storage.chunks import chunked
from batchq.features.imports.reports.queries import find_import
from batchq.features.imports.reports.tables import failed_report
from batchq.features.imports.send.part import InputRun
from batchq.job import Buried, Completed, Retried, pack_error
from tests.features.imports.helpers import OPTIONS, lose_data, purge, work
from tests.support.seeds import ARE_SEEDS_ASKED, asked_seeds
from tests.support.servers import flavours

SEEDS = [
    pytest.param(seed, marks=[pytest.mark.slow] if seed > 1 and not ARE_SEEDS_ASKED else [])
    for seed in asked_seeds("0-5")
]
ERROR = pack_error("ValueError", "refused", attempt=1, at_ms=1)
#: The quantities whose job dies, whose job waits for a retry, and whose row is rejected.
DIES, RETRIES, INVALID = FAILING = ("-1", "-2", "many")
EDITS = ("change", "change", "revert", "revert", "fail", "fail", "mend", "replace", "delete", "add", "nothing")


class Month:
    def __init__(self, place, seed):
        self.place, self.random = place, random.Random(seed)
        self.file = {f"c{n}": "7" for n in range(10)}
        self.history = []
        self.new_ids = (f"n{n}" for n in count())
        self.table = {}
        #: The quantity of each row whose last job has failed.
        self.failed = {}

    def edit(self):
        choose, file = self.random.choice, self.file
        failing = [key for key, qty in file.items() if qty in FAILING or key in self.failed]
        match choose(EDITS):
            case "change":
                file[choose(list(file))] = choose("789")
            case "revert" if self.history:
                self.file = dict(choose(self.history[-3:]))
            case "fail":
                file[choose(list(file))] = choose(FAILING)
            case "mend":
                file.update(dict.fromkeys(failing, choose("56")))
            case "replace" if failing:
                del file[choose(failing)]
                file[next(self.new_ids)] = "3"
            case "delete" if len(file) > 8:
                del file[choose(list(file))]
            case "add":
                file[next(self.new_ids)] = "1"
        self.history.append(dict(self.file))
        self.place.write("in.csv", "id,qty\n" + "".join(f"{key},{qty}\n" for key, qty in self.file.items()))

    def run_import(self, flags):
        """Import the file, and resume it if it is interrupted."""
        steps, last, moved = count(), self.random.randrange(10), InputRun.moved

        def interrupt(run):
            moved(run)
            if next(steps) == last:
                raise KeyboardInterrupt

        with patch.object(InputRun, "moved", interrupt):
            done = self.place.run("import", "in.csv", *OPTIONS, "--json", *flags)
        print(flags, done.out, done.err)
        if done.code == 130:
            self.work()
            done = self.place.run("import", "in.csv", *OPTIONS, "--json", *flags)
            print("resumed", done.out, done.err)
        return done

    def work(self):
        store = self.place.store
        store.register("default", "w", 60_000)
        for claim in store.claim("default", "w", 100, 0).claims:
            row = json.loads(claim.row)["kwargs"]
            key, qty = row["id"], str(row["qty"])
            self.failed[key] = qty
            if qty == RETRIES:
                outcome = Retried(claim, 3_600_000, 5, ERROR)
            elif qty == DIES or self.random.random() < 0.03:
                outcome = Buried(claim, "buried", ERROR)
            else:
                outcome, self.table[key] = Completed(claim), self.failed.pop(key)
            store.acknowledge("default", "w", [outcome])

    def retries(self):
        return {job.id: job.kwargs["id"] for job in self.place.jobs(state=State.DELAYED)}

    def day(self, flags):
        self.edit()
        print("\nfile", self.file)
        retries, done = self.retries(), self.run_import(flags)
        if done.code == 2:
            assert "--restart" in done.err
            done = self.run_import(flags := [*flags, self.random.choice(["--only-changed", "--restart"])])
        assert done.code in (0, 1)
        if "--only-changed" in flags:
            replaced = {key for job_id, key in retries.items() if job_id not in self.retries()}
            assert replaced <= set(self.file), "an unrelated row has replaced a retry"
        self.work()

        valid = {key: qty for key, qty in self.file.items() if qty not in FAILING}
        stale = {key for key, qty in valid.items() if qty not in (self.table.get(key), self.failed.get(key))}
        summary = done.lines[-1]
        listed = failed_report(self.place.store, find_import(self.place.store, summary["import"])).rows
        assert stale <= {row[3] for row in listed if row[1].startswith("skipped")}, "rows were left out silently"
        if stale and "--only-changed" in flags:
            assert "rows were NOT enqueued" in done.err
        assert "cannot be identified" not in done.err
        if summary["rejected"]:
            assert "was imported before" not in done.err


@pytest.mark.gate
@pytest.mark.parametrize("seed", SEEDS)
def test_table_equals_the_last_export(spool, seed):
    month = Month(spool, seed)
    only_changed, ids = month.random.choice([0.1, 0.5, 0.9]), month.random.choice([0, 0.5, 0.9])
    with patch("batchq.features.imports.send.run.chunked", partial(chunked, max_items=3)):
        for day in range(30):
            flags = ["--only-changed"] if month.random.random() < only_changed else []
            # A new prefix has the effect of ids that have expired.
            month.day(flags + (["--id", "id", "--id-prefix", f"{day // 4}-"] if month.random.random() < ids else []))


class TroubledMonth(Month):
    """Rows can wait for days, and can meanwhile be cancelled, purged or lost."""

    def day(self, flags):
        self.edit()
        done = self.run_import(flags)
        if done.code == 2:
            assert "This import was cancelled" in done.err
            return
        event = self.random.choice(["work", "work", "work", "wait", "wait", "cancel", "purge", "lose"])
        print(event, self.file)
        waiting = self.place.jobs()
        if event == "cancel" and waiting:
            self.place.run("imports", waiting[0].batch.partition(".")[0], "--cancel").ended(0)
        elif event == "purge":
            purge(self.place, 1)
        elif event == "lose":
            lose_data(self.place)
        elif event == "work":
            while self.place.jobs():
                self.work()
            for key, qty in self.file.items():
                assert qty in (*FAILING, self.table.get(key), self.failed.get(key)), f"{key} was left out"


@pytest.mark.gate
@pytest.mark.parametrize("place", flavours()[:1], indirect=True)
@pytest.mark.parametrize("seed", SEEDS)
def test_table_equals_the_last_export_after_cancels_purges_and_losses(place, seed):
    month = TroubledMonth(place, seed)
    with patch("batchq.features.imports.send.run.chunked", partial(chunked, max_items=3)):
        for _ in range(30):
            month.day(["--only-changed", *(["--name", "data"] if seed % 2 else [])])


class Customer(Month):
    """Each run is on either of two hosts, with either version of the handler. All customers use the same name."""

    def __init__(self, place, seed, apps, owner):
        super().__init__(place, seed)
        self.apps, self.owner = apps, owner

    def import_anywhere(self, **options):
        app, host = self.random.choice(self.apps), self.random.choice("aab")
        print(self.owner, "host", host, "version", self.apps.index(app), options, self.file)
        options |= {"name": "data", "types": "handler", "state_dir": str(self.place.folder / host), **self.owner}
        return app.import_file(self.place.folder / "in.csv", "load", **options)

    def day(self):
        self.edit()
        steps, last, moved = count(), self.random.randrange(6), InputRun.moved

        def interrupt(run):
            moved(run)
            if next(steps) == last:
                raise KeyboardInterrupt

        with warnings.catch_warnings(record=True, action="always") as caught:
            with patch.object(InputRun, "moved", interrupt), suppress(KeyboardInterrupt):
                self.import_anywhere(only_changed=True)
            caught.clear()
            self.import_anywhere(only_changed=True)
        jobs = self.place.jobs()
        assert {job.group or job.metadata["tenant"] for job in jobs} <= {self.tenant}
        if not any("does not know which rows" in str(warning.message) for warning in caught):
            assert max(Counter(job.kwargs["id"] for job in jobs).values(), default=1) == 1, "rows ran twice silently"
        self.work()
        for key, qty in self.file.items():
            assert qty in (*FAILING, self.table.get(key), self.failed.get(key)), f"{key} was left out"

    @property
    def tenant(self):
        return self.owner.get("group") or self.owner["metadata"]["tenant"]


@pytest.mark.gate
@pytest.mark.parametrize("seed", SEEDS)
def test_each_owners_table_equals_its_export_on_any_host_and_version(spool, seed):
    with App(spool.url) as old, App(spool.url) as new:

        @old.job(name="load")
        def before(id: str, qty: int): ...

        @new.job(name="load")
        def after(id: str, qty: int, colour: str = ""): ...

        owners = [{"metadata": {"tenant": name}, "group": None if seed % 2 else name} for name in ("acme", "initech")]
        customers = [Customer(spool, f"{seed} {owner}", [old, new], owner) for owner in owners]
        with patch("batchq.features.imports.send.run.chunked", partial(chunked, max_items=3)):
            for customer in customers * 15:
                customer.day()


def write_workbook(path, rows, has_notes):
    book = openpyxl.Workbook()
    book.active.title = "data"
    for row in [rows[0].keys(), *map(dict.values, rows)]:
        book.active.append(list(row))
    book.create_sheet("notes").append(["The delivery is late."] * has_notes)
    book.save(path)


def write_json(path, rows, has_notes):
    path.write_text(json.dumps({"data": rows, "notes": [{"text": "The delivery is late."}] * has_notes}))


@pytest.mark.parametrize(
    ("name", "write", "flag"), [("in.xlsx", write_workbook, "--sheet"), ("in.json", write_json, "--json-key")]
)
@pytest.mark.parametrize(("days_with_notes", "always_chooses"), [({1}, True), ({0, 2}, False)])
def test_export_has_one_history_if_another_section_is_filled_on_some_days(
    spool, name, write, flag, days_with_notes, always_chooses
):
    ran = []
    for day, qty in enumerate([5, 0, 5, 5]):
        has_notes = day in days_with_notes
        write(spool.folder / name, [{"id": 1, "qty": qty}, {"id": 2, "qty": 7}, {"id": 3, "qty": day}], has_notes)
        choice = (flag, "data") if has_notes or always_chooses else ()
        spool.run("import", name, *OPTIONS, "--only-changed", *choice).ended(0)
        ran.append(work(spool))
    assert ran == [[1, 2, 3], [1, 3], [1, 3], [3]]
