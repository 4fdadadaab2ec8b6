"""Calls a function once the application has imported a library. Python has no hook for that but a finder."""

import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any


def after_import(name: str, callback: Callable[[], object]) -> None:
    """Call `callback` at the end of a module's import, or now if the module is loaded."""
    if name in sys.modules:
        import_module(name)  # Waits if another thread is still importing it.
        callback()
        return
    _finder.callbacks[name] = callback
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


class _Finder:
    """Leaves the search to the other finders."""

    def __init__(self) -> None:
        self.callbacks: dict[str, Callable[[], object]] = {}

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name not in self.callbacks:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            # Python skips an old finder that has only `find_module`.
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)) is not None:
                spec.loader = _Loader(spec.loader, self.callbacks[name])  # type: ignore[assignment]
                return spec
        return None


class _Loader:
    """Wraps a module's loader until the module runs, and then calls the callback."""

    def __init__(self, loader: Any, callback: Callable[[], object]) -> None:
        self._loader, self._callback = loader, callback

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._callback()


_finder = _Finder()
