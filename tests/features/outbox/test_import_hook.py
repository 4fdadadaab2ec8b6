"""The hook that loads the rules of a library together with the library."""

import sys
from importlib import import_module
from types import SimpleNamespace

from batchq.integrations import imports


def test_finder_of_the_old_protocol_is_passed_over(tmp_path, monkeypatch):
    (tmp_path / "late_library.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(imports, "_finder", imports._Finder())
    monkeypatch.setattr(sys, "meta_path", [SimpleNamespace(find_module=lambda name, path: None), *sys.meta_path])
    loaded = []
    imports.after_import("late_library", lambda: loaded.append(True))
    del sys.modules[import_module("late_library").__name__]
    assert loaded == [True]
