"""Loads the user's App from `module:app`, given on the command line, in BATCHQ_APP or in [tool.batchq].

Errors in the user's code are shown with the user's own frames, without those of batchq and the import system.
"""

import importlib
import os
import sys
import sysconfig
import traceback
from difflib import get_close_matches
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from batchq.core.settings.config import project_file
from batchq.errors import AppError, ConfigError, StoreError

if TYPE_CHECKING:
    from batchq.app import App

#: The number of the user's frames to show, innermost last.
FRAMES = 3
#: Maps the class of another library's app to a module whose `adapt` function returns an App for it.
ADAPTERS = {"celery.app.base.Celery": "batchq.celery.pool"}
_DJANGO_REMEDY = (
    'Django is not set up. Add "batchq.django" to INSTALLED_APPS, and put the handlers in the tasks.py of an '
    "installed app, with `from batchq.django import app` instead of App(). Remove batchq's `app` setting, "
    'and run `python manage.py batchq start`. See "Django" in the manual.'
)


def load_app(spec: str) -> App:
    """Import `module:app`, or the only App in `module`, with the current directory on sys.path.

    Raises ConfigError for a malformed spec, or AppError if the module is missing, raises, or has no such App.
    """
    module_name, path = split(spec)
    add_cwd_to_path()
    return find_app(import_module(module_name), path, spec)


def running_pools(app: App) -> list[dict[str, Any]]:
    """Return the reports of the configured app's pools, which can spare a command its import."""
    if app.settings.app is None or app.settings.url is None:
        # There is no app, or it had to be imported to find the store.
        return []
    try:
        return [one for one in app.store.masters() if one.get("app") == app.settings.app]
    except StoreError:
        return []


def split(spec: str) -> tuple[str, str]:
    """Split `module:app` into (module, attribute path). The path is "" for `module` alone.

    Raises ConfigError with a corrected spelling of the spec.
    """
    module, colon, path = spec.partition(":")
    named = (*module.split("."), *(path.split(".") if colon else ()))
    if all(part.isidentifier() for part in named) and not module.endswith(".py"):
        return module, path
    as_module = module.removeprefix("./").removesuffix(".py").strip("/").replace("/", ".") or "module"
    raise ConfigError(f"APP: expected module:app, found {spec!r:.200}; use {as_module}:{path or 'app'}")


def add_cwd_to_path() -> None:
    """Put the current directory first on sys.path, as Python itself would, and the project's directory last."""
    here = os.getcwd()
    if here not in sys.path:
        sys.path.insert(0, here)
    if (project := project_file()) is not None and str(project.parent) not in sys.path:
        sys.path.append(str(project.parent))


def import_module(name: str) -> ModuleType:
    """Import the user's module. Any exception other than KeyboardInterrupt becomes an AppError."""
    try:
        return importlib.import_module(name)
    except KeyboardInterrupt:
        raise
    except ModuleNotFoundError as error:
        if error.name is not None and (name == error.name or name.startswith(error.name + ".")):
            raise AppError(_not_found(error.name)) from error
        raise AppError(f"{name} can't be imported: {describe(error)}") from error
    except BaseException as error:  # includes a sys.exit() in the module
        raise AppError(f"{name} can't be imported: {describe(error)}") from error


def find_app(module: ModuleType, path: str, spec: str) -> App:
    """Return the App at an attribute path. Raises AppError with similar names, or with the type found there."""
    from batchq.app import App

    if not path:
        path = _only_app(module, spec)
    found: object = module
    for part in path.split("."):
        if not hasattr(found, part):
            raise AppError(f"{spec}: {module.__name__} has no {path!r}{_near(module, path)}")
        found = getattr(found, part)
    if isinstance(found, App):
        return found
    if adapter := _adapter_of(found):
        return _adapt(found, adapter, spec)
    kind = "a class" if isinstance(found, type) else f"of type {type(found).__name__}"
    raise AppError(f"{spec}: {path!r} is {kind}, not a batchq App{_near(module, path)}")


def _adapter_of(value: object) -> str | None:
    names = (f"{base.__module__}.{base.__qualname__}" for base in type(value).__mro__)
    return next((ADAPTERS[name] for name in names if name in ADAPTERS), None)


def _adapt(foreign: object, adapter: str, spec: str) -> App:
    try:
        app: App = importlib.import_module(adapter).adapt(foreign)
    except ConfigError:
        raise
    except (Exception, SystemExit) as error:  # an adapter imports more of the user's modules
        raise AppError(f"{spec} can't be loaded: {describe(error)}") from error
    return app


def _only_app(module: ModuleType, spec: str) -> str:
    apps = _apps_of(module)
    if not apps:
        apps = [name for name, value in vars(module).items() if _adapter_of(value)]
    if "app" in apps:
        return "app"
    if len(apps) == 1:
        return apps[0]
    raise AppError(f"{spec}: expected one App in {module.__name__}, found {len(apps)}{_near(module, 'app')}")


def _apps_of(module: ModuleType) -> list[str]:
    from batchq.app import App

    return [name for name, value in vars(module).items() if isinstance(value, App)]


def describe(error: BaseException) -> str:
    """Format an error as one line, followed by the frames from the user's code."""
    text = "".join(traceback.format_exception_only(error)).strip()
    if isinstance(error, SyntaxError):
        # The last line has the error, and the earlier ones its location.
        *place, fault = text.splitlines()
        return "\n".join([fault, *place])
    frames = "".join(traceback.format_list(_own_frames(error)[-FRAMES:])).rstrip()
    if isinstance(error, SystemExit):
        text = f"it called sys.exit({error.code!r:.100}) while it was imported"
    elif _needs_django_setup(error):
        text += f"\n{_DJANGO_REMEDY}"
    return f"{text}\n{frames}" if frames else text


def _needs_django_setup(error: BaseException) -> bool:
    exceptions = sys.modules.get("django.core.exceptions")
    if exceptions is None or not isinstance(error, exceptions.AppRegistryNotReady | exceptions.ImproperlyConfigured):
        return False
    from django.apps import apps
    from django.conf import settings

    if isinstance(error, exceptions.AppRegistryNotReady):
        # If the setup has begun, the fault is in one of the project's apps.
        return not apps.loading
    return not settings.configured and not os.environ.get("DJANGO_SETTINGS_MODULE")


def _own_frames(error: BaseException) -> list[traceback.FrameSummary]:
    """Return the frames outside the import system, batchq and libraries. If there are none, include libraries."""
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not frame.filename.startswith("<frozen")]
    here = str(Path(__file__).parents[1])
    frames = [frame for frame in frames if not frame.filename.startswith(here + os.sep)]
    libraries = tuple(sysconfig.get_path(name) + os.sep for name in ("stdlib", "purelib", "platlib"))
    own = [frame for frame in frames if not frame.filename.startswith(libraries)]
    return own or frames


def _not_found(name: str) -> str:
    if Path("src", name).is_dir() or Path("src", f"{name}.py").is_file():
        return f"{name}: no such module; it is in src, so install the project or set PYTHONPATH=src"
    parent, _, last = name.rpartition(".")
    folder = Path(os.getcwd(), *parent.split(".")) if parent else Path.cwd()
    try:
        there = {path.stem for path in folder.iterdir() if _is_module_or_package(path)}
    except OSError:
        there = set()
    near = get_close_matches(last, sorted(there), n=3)
    hint = f"; similar names in {folder}: {', '.join(near)}" if near else f"; {folder} was searched first"
    return f"{name}: no such module{hint}"


def _is_module_or_package(path: Path) -> bool:
    return path.suffix == ".py" or (path / "__init__.py").exists()


def _near(module: ModuleType, path: str) -> str:
    apps = _apps_of(module)
    if apps:
        return f"; did you mean {' or '.join(f'{module.__name__}:{name}' for name in apps)}?"
    names = [name for name in vars(module) if not name.startswith("__")]
    near = get_close_matches(path, names, n=3)
    return (
        f"; similar names: {', '.join(near)}"
        if near
        else (f"; define {path.partition('.')[0]} = App(...) in that module")
    )
