"""Seeded files are imported with and without packs, under faults. The results must agree."""

import random
from unittest.mock import patch

import pytest

from batchq import StoreUnavailable
from tests.features.imports.loading import Killed, Loader, table
from tests.support.imports import interrupt, on
from tests.support.pools import STORES, rig  # noqa: F401
from tests.support.seeds import asked_seeds

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

SEEDS = asked_seeds("0")
KINDS = ("invalid", "bad", "failing", "refused", "flaky", "early", "slow", "poison")
SIZE = 50
OWNER = {"group": "acme {1}", "weight": 2, "metadata": {"tenant": 7}, "priority": 3}


def seeded_kinds(rng, kinds=KINDS):
    return dict(zip(rng.sample(range(SIZE), len(kinds) + 3), [*kinds, *rng.choices(KINDS[:6], k=3)], strict=True))


def story(place, queue, seed, faults):
    """Import a file, correct it, and import its next version. Return what a user sees after each step."""
    rng, seen = random.Random(seed), []
    kinds, owner = seeded_kinds(rng), rng.choice([{}, OWNER])
    loader, uses_table = Loader(place, queue, batch=rng.randint(4, 20), max_attempts=5), rng.random() < 0.5

    def fault(event):
        if event != "in handler" and rng.random() < 0.1:
            if faults == "outages":
                raise StoreUnavailable("down")
            if faults == "kills" and rng.random() < 0.3:
                raise Killed(rng.choice(["idle", "lost"]))

    def finish():
        loader.fault = fault
        loader.work()
        assert faults == "kills" or set(loader.loaded.values()) == {1}
        callbacks = {(one["total"], one["completed"], one["dead"], one["cancelled"]) for one in loader.callbacks}
        seen.append((loader.counts(), loader.failed(), dict(loader.metadata), callbacks, set(loader.deaths)))

    def stop_sometime():
        if rng.random() < 0.3 or place.jobs(queue):
            interrupt()

    # A killed importer does not save its record.
    with (
        on("moved", stop_sometime, once=False),
        patch("batchq.features.imports.send.part.InputRun._finish"),
        pytest.raises(KeyboardInterrupt),
    ):
        loader.send(table(SIZE, kinds), **owner)
    loader.send(table(SIZE, kinds), **owner)
    seen.append(loader.counts())
    finish()
    assert set(range(SIZE)) - set(loader.loaded) == {n for n in kinds if kinds[n] not in ("flaky", "early", "slow")}

    if uses_table:
        edited = b"".join(loader.imported.failed().csv()).replace(b'"bad"', b'"ok"').replace(b'"many"', b'"1"')
        loader.send(edited, "failed.csv", **owner)
    else:
        kinds = {n: kind for n, kind in kinds.items() if kind not in ("bad", "invalid")}
        loader.send(table(SIZE, kinds), **owner)
    finish()

    header, *lines = table(SIZE + 20, kinds | {SIZE + 3: "bad"}).splitlines(keepends=True)
    random.Random(seed).shuffle(lines)
    loader.send("".join([header, *lines]), only_changed=True, **owner)
    finish()
    [digests] = [path for path in (place.folder / queue).iterdir() if path.suffix == ".rows"]
    return [*seen, digests.read_bytes()[128:]]


@pytest.mark.gate
@pytest.mark.slow_variants("spool")
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("faults", [pytest.param("none", marks=pytest.mark.slow), "outages", "kills"])
def test_packs_change_no_result(place, seed, faults):
    for packed, plain in zip(*(story(place, queue, seed, faults) for queue in ("packed", "plain")), strict=True):
        assert packed == plain


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("queue", ["packed", "plain"])
def test_cancel_accounts_for_every_row(place, seed, queue):
    rng, loader, held = random.Random(seed), Loader(place, queue), set()
    kinds, at = seeded_kinds(rng, KINDS[:-1]), rng.randint(1, 6)
    imported = loader.send(table(SIZE, kinds))

    def cancel(event):
        if event == "in handler" and len(loader.calls) == at:
            assert imported.progress().waiting == imported.cancel()
            held.update(*loader.calls)

    loader.fault = cancel
    loader.work()
    state, rows, rejected, waiting, completed, dead, cancelled, skipped = loader.counts()
    assert (state, rows, waiting, skipped, completed) == ("cancelled", SIZE, 0, 0, loader.loaded.total())
    assert (rejected + dead, rejected + dead + completed + cancelled) == (len(loader.failed()), SIZE)
    assert held.issuperset(loader.loaded)
    assert [one["cancelled"] for one in loader.callbacks] == [cancelled]


APP = """
def load(jobs):
    kinds = {job.kwargs["kind"] for job in jobs}
    if "poison" in kinds:
        os.kill(os.getpid(), signal.SIGKILL)
    if "slow" in kinds and not os.path.exists(marker := jobs[0].queue + ".slow"):
        open(marker, "w").close()
        time.sleep(3600)
    if "bad" in kinds:
        raise KeyError("bad")
    with open(jobs[0].queue + ".loaded", "a") as file:
        file.writelines(f"{job.kwargs['n']}\\n" for job in jobs)


app.job(batch=10, bisect=True, dead_on=KeyError, timeout=1, max_attempts=20, backoff=fixed(0.01))(load)
"""


@pytest.mark.parametrize("slow", ["ok", pytest.param("slow", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "rig", [pytest.param(one, marks=() if one == "spool" else pytest.mark.slow) for one in STORES], indirect=True
)
def test_real_pool_agrees_through_crashes_and_timeouts(rig, slow):  # noqa: F811
    rig.app(APP)
    loaders = [Loader(rig, queue, batch=10) for queue in ("packed", "plain")]
    for loader in loaders:
        loader.send(table(SIZE, {3: "bad", 15: "poison", 27: slow, 38: "bad", 45: "invalid"}), on_complete=None)
    rig.start("-q", "packed", "-q", "plain", ready=False)
    for loader in loaders:
        rig.until(lambda loader=loader: loader.counts("state") == ("finished",), "the import has finished")
        assert loader.counts() == ("finished", SIZE, 1, 0, SIZE - 4, 3, 0, 0)
        loaded = (rig.folder / f"{loader.queue}.loaded").read_text().split()
        assert set(map(int, loaded)) == set(range(SIZE)) - {3, 15, 38, 45}
    assert [row[2:] for row in loaders[0].failed()] == [row[2:] for row in loaders[1].failed()]
