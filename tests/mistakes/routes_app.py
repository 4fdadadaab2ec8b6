"""One handler for each route, because a process reports a handler only once. Each records what it receives."""

import enum
import json
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path

from batchq import App, Dead, Middleware, Retry, current_job

FOLDER = Path(__file__).parent
app = App()
tenant = ContextVar("tenant", default=None)


class Tenants(Middleware):
    applies_to_stored_schedules = True

    def before_enqueue(self, job):
        if tenant.get():
            job.metadata["tenant"] = tenant.get()


app.add_middleware(Tenants())


class Plan(enum.Enum):
    PRO = "pro"


@dataclass
class Line:
    n: int


CALL = {"n": 7, "paid": False, "price": Decimal("2.5"), "day": date(2030, 1, 31), "plan": Plan.PRO, "line": Line(1)}


def record(job_id, values):
    job = app.get(job_id)
    seen = {"values": repr(values), "tenant": job.metadata.get("tenant"), "deadline": job.deadline_ms is not None}
    seen |= {
        "unique": bool(job.unique),
        "options": [job.queue, job.priority, job.group],
        "sequence": bool(job.sequence),
    }
    (FOLDER / f"{job.job}.json").write_text(json.dumps(seen))


def probe(n: int, paid: bool, price: Decimal, day: date, plan: Plan, line: Line):
    job = current_job()
    if (FOLDER / f"{job.name}.dies").exists():
        raise Dead("as planned")
    if job.name == "retry" and job.attempt == 1:
        raise Retry(after=0)
    record(job.id, [n, paid, price, day, plan, line])


OPTIONS = {"queue": "q", "priority": 5, "group": "g"}
for name in (FOLDER / "routes").read_text().split():
    if name == "pack":
        app.job(name=name, batch=10, signature=probe, validate=True, **OPTIONS)(
            lambda jobs: record(jobs[0]._job.claim.id, list(jobs[0].kwargs.values()))
        )
    else:
        validate = {"validate": name.startswith("validated")} if "validated" in name else {}
        app.job(name=name, unique=True, expires="1d", sequence=name, **validate, **OPTIONS)(probe)


@app.job(durable=True)
def parent(name):
    tenant.set("acme")
    if name == "invoke":
        current_job().invoke("child", app.call(name).options(unique=False), **CALL)
    else:
        app.call(name).enqueue(**CALL)
