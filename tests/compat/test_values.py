"""Ordinary dictionaries with the key "$batchq" that a release stored (see `scenario_values`) arrive unchanged."""

import pytest

from .deployment import RELEASES, V0_2, V0_3, V0_4, releases_since
from .snapshot import recorded, restore
from .variants import oldest_in_gate

START = ("start", "value_tasks:app", "-n", "1", "--sweep", "50ms", "--burst")
NAN = {"$batchq": "float", "data": "nan"}
NESTED = {
    "$batchq": "dict",
    "data": [NAN, {"$batchq": "datetime", "data": "2030-01-31T12:00:00"}, {"$batchq": None}, {"$$batchq": NAN}],
}
WHEN = "datetime.datetime(2030, 1, 31, 12, 0, tzinfo=datetime.timezone.utc)"
PARCEL = f"Parcel(when={WHEN}, details={NAN})"
#: The `repr` of each handler's arguments, and of its result.
ARGUMENTS = {
    "plain": f"({NAN},)",
    "nested": f"({NESTED},)",
    "annotated": f"({NAN},)",
    "typed": f"({PARCEL}, {WHEN}, {NESTED}, {NAN})",
    "dated": f"({NAN}, {WHEN})",
}
RESULTS = {"plain": f"{NAN}", "nested": f"{NESTED}", "annotated": f"{NAN}", "typed": PARCEL, "dated": f"{NAN}"}
#: Prints the results in a process that has the handlers' annotations.
PRINT_RESULTS = """
import sys
from value_tasks import app
for job_id in sys.argv[1:]:
    print(repr(app.ref(job_id).result(0)))
"""


@pytest.mark.parametrize("release", [*oldest_in_gate(RELEASES[:3]), *oldest_in_gate(recorded("values", V0_4))])
def test_dictionaries_with_the_key_arrive_unchanged(deployment, server, app, release):
    expected = restore(f"{release}-{'redis' if server else 'spool'}-values", deployment, server and server.client)
    names = expected["handlers"]
    runs = [f"keyword ({NAN},)", *(f"pending-{name} {ARGUMENTS[name]}" for name in names)]
    for name, value in (("plain", NAN), ("nested", NESTED), ("annotated", NAN)):
        assert list(app.get(f"pending-{name}").args) == [value]
        assert app.get(f"completed-{name}").result == app.ref(f"completed-{name}").result(0) == value
        if release in releases_since(V0_3):
            [run] = app.runs(job_id=f"completed-{name}")
            assert (run.args, run.result) == ([value], value)
    if release in releases_since(V0_2):
        runs += ["workflow"] * 2
    if release in releases_since(V0_4):
        saved = app.steps("stepped")
        assert [step.value for step in saved.steps[:3]] == [NAN, NESTED, NAN]
        assert [signal.value for signal in saved.signals] == [NESTED]
        runs.append(f"stepped ({', '.join(RESULTS.values())}, {NAN}, {NESTED})")
        runs.append(f"{app.run_schedule('dated')} {ARGUMENTS['dated']}")

    deployment.cli(*START, "-q", "default,last")

    assert sorted(deployment.runs()) == sorted(runs)
    ids = [f"{state}-{name}" for state in ("completed", "pending") for name in names]
    assert deployment.python("-c", PRINT_RESULTS, *ids).splitlines() == [RESULTS[name] for name in names] * 2
    if release in releases_since(V0_2):
        assert app.get("resumed").result == NAN
        assert app.get_workflow(expected["workflow"]).step(2).result(0) == [NAN, NESTED]
