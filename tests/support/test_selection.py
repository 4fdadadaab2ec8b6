"""The default set is short, but has every feature and every `smoke` test. Time limits follow one rule."""

from tests.support import ROOT
from tests.support.selection import default_files

TESTS = ROOT / "tests"


def test_listed_files_exist():
    assert [path for path in default_files() if not path.is_file()] == []


def test_every_feature_has_a_file():
    features = {path.parent.name for path in ROOT.glob("batchq/features/*/__init__.py")}
    listed = {path.relative_to(TESTS).parts[:2] for path in default_files()}
    assert {name for name in features if ("features", name) not in listed} == set()


def test_every_smoke_test_is_in_a_listed_file():
    marker = b"pytest.mark." + b"smoke"
    assert {path for path in TESTS.rglob("test_*.py") if marker in path.read_bytes()} <= default_files()


def test_no_test_sets_its_own_time_limit():
    marker = b"pytest.mark." + b"timeout"
    assert [path for path in TESTS.rglob("test_*.py") if marker in path.read_bytes()] == []
