"""Every released import path, parameter, command, flag and setting still exists."""

import json

import django
import pytest

from tests.support.dependencies import require

from .deployment import HERE, RELEASES, Deployment
from .snapshot import DATA
from .surface import LIBRARIES, library_of

pytestmark = pytest.mark.process

#: Prints the paths that fail a check. A new process imports them as a user's program would.
CHECK_PATHS = """
import json, pickle, sys
import django.conf
import batchq
django.conf.settings.configure()
first, failures = {}, []
for path in sys.argv[1:]:
    module, name = path.split(":")
    scope = {}
    exec(f"from {module} import {name} as imported; import {module}; dotted = {module}.{name}", scope)
    expected = getattr(batchq, name) if name in batchq.__all__ else first.setdefault(name, scope["imported"])
    # This is how a pickle refers to a class or a function.
    scope["unpickled"] = pickle.loads(f"c{module}\\n{name}\\n.".encode())
    failures += [f"{path} {how}" for how in ("imported", "dotted", "unpickled") if scope[how] is not expected]
print(json.dumps(failures))
"""


@pytest.fixture(params=[None, *LIBRARIES], ids=["core", *LIBRARIES])
def library(request):
    """The optional library whose paths the test checks, or None for all other paths."""
    if request.param and not (request.param == "django_tasks" and django.VERSION >= (6,)):
        require(request.param)
    return request.param


def released_facts(library):
    facts = {fact for commit in RELEASES for fact in (DATA / f"{commit}-surface.txt").read_text().splitlines()}
    assert {"App.enqueue(args) at 2", "batchq spool forward --ledger", "setting lease", "Step.after"} <= facts
    selected = {fact for fact in facts if library_of(fact) == library}
    assert selected
    return selected


@pytest.mark.smoke
def test_released_interfaces_are_intact(tmp_path, library):
    current = set(Deployment(tmp_path).python(HERE / "surface.py", *filter(None, [library])).splitlines())
    assert sorted(released_facts(library) - current) == []


def test_released_paths_of_one_name_give_the_same_object(tmp_path, library):
    paths = sorted(fact for fact in released_facts(library) if ":" in fact)
    assert paths
    assert json.loads(Deployment(tmp_path).python("-c", CHECK_PATHS, *paths)) == []
