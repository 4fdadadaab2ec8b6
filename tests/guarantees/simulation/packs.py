"""Packs. Promise: each row is loaded with its own values or ends visibly, and its import counts it once."""

from collections import Counter
from dataclasses import dataclass, field

from batchq import Import
from batchq.core.formats.batch import is_of_pack
from tests.guarantees.simulation.pool import Pool
from tests.guarantees.simulation.world import Part


@dataclass
class File:
    #: What the handler does with each row.
    kinds: list[str]
    imported: Import | None = None
    loaded: Counter = field(default_factory=Counter)
    has_crashed: bool = False
    may_be_lost: bool = False


class Packs(Part):
    def __init__(self, world):
        super().__init__(world)
        self._files = []

    def declare(self, app):
        options = {"batch": 4, "bisect": True, "dead_on": KeyError, "backoff": [1], "max_attempts": 10}
        app.job(name="load", **options)(lambda jobs: self._load(jobs))

    def actions(self):
        return {self.import_file: 0.5, self.crash_worker: 4}

    def import_file(self, kinds=None):
        world, number = self.world, len(self._files)
        queue = self.rng.choice(world.queues)
        is_limited = queue in world.operator.registry.queue_limits or queue in world.settings.get("max_pending", ())
        if is_limited or world.backend.is_full:
            return
        file = File(kinds or self.rng.choices(("good", "bad", "flaky"), (6, 1, 1), k=self.rng.randint(2, 9)))
        self._files.append(file)
        world.log("import", f"{number} {file.kinds}")
        path = world.folder.with_name("rows.csv")
        path.parent.mkdir(exist_ok=True)
        path.write_text("file,row,total\n" + "".join(f"{number},{row},12\n" for row in range(len(file.kinds))))
        options = {"name": f"file{number}", "types": "file:int,row:int,total:int", "state_dir": str(path.parent)}
        file.imported = world.operator.import_file(path, "load", queue=queue, pack=True, **options)

    def _load(self, jobs):
        file = self._files[jobs[0].kwargs["file"]]
        for job in jobs:
            self.world.check(job.kwargs["total"] == 12, "exact arguments", f"a row has {job.kwargs}")
            job.kwargs["total"] *= 100
        if any(file.kinds[job.kwargs["row"]] == "bad" for job in jobs):
            self.world.log("pack is bisected" if len(jobs) > 1 else "row dies")
            raise KeyError("a bad row")
        for job in jobs:
            if job.attempt > 1:
                self.world.log("row runs outside its pack")
            if job.attempt == 1 and file.kinds[job.kwargs["row"]] == "flaky":
                job.retry()
            else:
                file.loaded[job.kwargs["row"]] += 1

    def crash_worker(self):
        pool = self.world.part(Pool)
        for worker in pool.workers:
            if worker.outcome is not None and is_of_pack(worker.claim.id):
                self.world.log("worker of a pack crashes")
                for file in self._files:
                    file.has_crashed |= worker.claim.id.startswith(file.imported.id)
                pool.crash(worker)

    def on_data_loss(self, since_ms):
        for file in self._files:
            file.may_be_lost = True

    def check_end(self):
        for file in self._files:
            if not file.may_be_lost:
                self._check(file)

    def _check(self, file):
        check, counts = self.world.check, file.imported.progress()
        ended = counts.completed + counts.dead + counts.cancelled
        check(ended == len(file.kinds), "an import counts each row once", f"{file}: {counts}")
        check(counts.completed <= len(file.loaded), "a completed row was loaded", f"{file}: {counts}")
        if file.has_crashed or any(job_id.startswith(file.imported.id) for job_id in self.world.removed_ids):
            return
        self.world.log("packed rows counted")
        good = Counter(row for row, kind in enumerate(file.kinds) if kind != "bad")
        check(file.loaded == good, "each good row is loaded once", f"{file}")
        check(counts.dead == file.kinds.count("bad"), "only bad rows die", f"{file}: {counts}")
