"""Every call receives its arguments as they were enqueued, whatever an earlier call did to them."""

import json
from dataclasses import dataclass

import pytest

from batchq import App, Middleware


@dataclass
class Order:
    totals: list[int]


def typed(number: int, order: Order): ...


class Doubling(Middleware):
    def call(self, call_next, invocation):
        for job in invocation.jobs:
            job.kwargs["order"]["totals"][0] *= 2
        return call_next(invocation)


def loader(app, saved, **options):
    @app.job(batch=20, bisect=True, dead_on=ValueError, backoff=[0], **options)
    def load(jobs):
        rows = {}
        for job in jobs:
            number, order = job.kwargs.pop("number"), job.kwargs["order"]
            totals = order.totals if options else order["totals"]
            totals[0] *= 100
            if number == 3 and job.attempt == 1:
                job.retry()
            else:
                rows[number] = totals[0]
        if 7 in rows:
            raise ValueError("a bad row")
        saved.update(rows)

    return load


def expected(total):
    return {number: total for number in range(20) if number != 7}


@pytest.mark.parametrize(
    ("order", "options"),
    [
        ({"totals": [12]}, {}),
        ({"totals": [12], "scan": b"tagged"}, {}),
        (Order([12]), {"signature": typed}),
        ({"totals": [12]}, {"signature": typed, "validate": True}),
    ],
)
def test_halves_of_a_bisected_batch(order, options):
    app, saved = App(), {}
    load = loader(app, saved, **options)
    with app.testing() as jobs:
        for number in range(20):
            load.enqueue(number=number, order=order)
        jobs.run_for(60)
    assert saved == expected(1200)


def test_middleware_changes_the_copy_of_each_call():
    app, saved = App(), {}
    app.add_middleware(Doubling())
    load = loader(app, saved)
    with app.testing() as jobs:
        for number in range(20):
            load.enqueue(number=number, order={"totals": [12]})
        jobs.run_for(60)
    assert saved == expected(2400)


@pytest.mark.parametrize("options", [{}, {"signature": typed, "validate": True}])
def test_halves_of_a_pack_and_the_rows_that_leave_it(tmp_path, options):
    app, saved = App(), {}
    load = loader(app, saved, **options)
    path = tmp_path / "orders.ndjson"
    path.write_text("\n".join(json.dumps({"number": number, "order": {"totals": [12]}}) for number in range(20)))
    with app.testing() as jobs:
        app.import_file(path, load, pack=True, state_dir=str(tmp_path))
        jobs.run_for(60)
        assert [job.kwargs for job in app.jobs(state="dead")] == [{"number": 7, "order": {"totals": [12]}}]
    assert saved == expected(1200)
