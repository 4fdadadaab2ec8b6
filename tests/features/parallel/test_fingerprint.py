"""Which changes to a program `resume` notices."""

import sys

import pytest

from batchq import ConfigError
from batchq.features.parallel.fingerprint import Fingerprints
from tests.support.dependencies import require

PRELUDE = "import dataclasses, enum, functools, math, threading, types, pydantic\n"
#: Each program defines `f`, and has a 1 that is changed to a 2.
PROGRAMS = {
    "constant": "f = lambda x: x + 1",
    "default": "def f(x, *, k=1): return x + k",
    "global": "K = {'a': {1, 'b'}}\ndef f(x): return [K for _ in x]",
    "closure": "f = (lambda k: lambda x: x + k)(1)",
    "partial": "f = functools.partial(math.pow, 1)",
    "helper": "def g(x): return g(x - 1)\ndef f(x): return g(x)",
    "cached helper": "@functools.cache\ndef g(): return 1\ndef f(x): return g()",
    "library decorator": "import contextlib\n@contextlib.contextmanager\ndef g(): yield 1\ndef f(x): return g()",
    "function attribute": "def f(x): return f.k\nf.k = 1",
    "method": "class A:\n  def g(self): return 1\nclass B(A):\n  def __call__(self, x): return self.g()\nf = B()",
    "property": "class A:\n  @property\n  def k(self): return 1\n  def g(self, x): return self.k\nf = A().g",
    "cached property": "class A:\n  @functools.cached_property\n  def k(self): return 1\ndef f(x): return A().k",
    "state beside a lock": "class A: ...\na = A()\na.lock, a.k = threading.Lock(), 1\ndef f(x): return a.k",
    "dataclass": "@dataclasses.dataclass\nclass A:\n  k: int = 1\ndef f(x): return A()",
    "model": "class A(pydantic.BaseModel):\n  k: int = 1\ndef f(x): return A()",
    "enum": "class A(enum.Enum):\n  K = 1\ndef f(x): return A.K.value",
    "read-only mapping": "K = types.MappingProxyType({'k': 1})\ndef f(x): return K['k']",
    "decorated method": "class A:\n  @functools.wraps(abs)\n  def g(self, x): ...\na = A()\na.k = 1\nf = a.g",
    "named partial": "f = functools.update_wrapper(functools.partial(math.pow, 1), math.pow)",
    "cached special method": "class A:\n  @functools.cache\n  def __call__(self, x): return 1\nf = A()",
    "setter": "class A:\n  k = property(None, lambda self, k: 1)\ndef f(x): A().k = x",
    "metaclass": "class M(type):\n  def __call__(cls, x): return 1\nclass f(metaclass=M): ...",
    "generated class": "f = dataclasses.make_dataclass('A', [('k', int, 1)])",
    "private field": "class f(pydantic.BaseModel):\n  _k: int = 1",
    "query": "K = 1\ndef f(frame): return frame.query('a > @K')",
    "dict view": "K = {1: 0}.keys()\ndef f(x): return x in K",
    "memory view": "K = memoryview(b'1')\ndef f(x): return K[x]",
    "context variable": "import contextvars\nK = contextvars.ContextVar('k')\nK.set(1)\ndef f(x): return K.get()",
    "failed import": "def f(x):\n  try: from . import fast\n  except ImportError: return 1",
    "seeded generator": "import random\nf = random.Random(1).choice",
    "abstract class": "import abc\nclass A(abc.ABC):\n  k = 1\nf = A",
    "slots": "@dataclasses.dataclass(slots=True)\nclass f:\n  k: int = 1",
    "named tuple": "import typing\nclass f(typing.NamedTuple):\n  k: int | None = 1",
    "logger and pattern": "import logging, re\nK = logging.getLogger('a'), re.compile('1')\ndef f(x): return K",
    "module": "m = types.ModuleType('helpers')\nm.k = 1\ndef f(x): return getattr(m, 'k')",
}


def define(source):
    names = {"__name__": "__main__"}
    exec(PRELUDE + source, names)
    return names["f"]


def fingerprint(source):
    return Fingerprints().of_function(define(source))


def unknown(source):
    fingerprints = Fingerprints()
    fingerprints.of_function(define(source))
    return fingerprints.unknown


@pytest.mark.parametrize("source", PROGRAMS.values(), ids=PROGRAMS)
def test_change_is_noticed_but_comments_and_other_names_are_not(source):
    assert fingerprint(source) != fingerprint(source.replace("1", "2"))
    assert fingerprint(source) == fingerprint(f"# A comment\n\nk = x = object\nunused = [1]\n{source}")
    assert not unknown(source)


@pytest.mark.parametrize("module", ["random", "numpy.random"])
def test_state_of_a_global_generator_is_no_change(module):
    require(module)
    source = f"from {module} import random\nrandom()\ndef f(x): return random()"
    assert fingerprint(source) == fingerprint(source)


def test_order_of_a_set_subclass_is_no_change():
    first, second = (fingerprint(f"class S(set): ...\nf = S({members}).union") for members in ([0, 8], [8, 0]))
    assert first == second


@pytest.mark.gate
def test_address_in_a_text_model_is_no_change():
    require("sklearn")
    from sklearn.feature_extraction.text import CountVectorizer

    first, second, changed = (CountVectorizer(stop_words=[word]).fit(["aa bb"]) for word in ("aa", "aa", "bb"))
    digest = Fingerprints().of_item
    assert digest(first) == digest(second) != digest(changed)


def test_padding_in_records_is_no_change():
    """The nodes of scikit-learn's trees have such padding."""
    import numpy as np

    node = np.dtype([("is_leaf", "u1"), ("left", "<u2")], align=True)
    first, second, changed = (np.frombuffer(data, node) for data in (b"\1a\2\0", b"\1b\2\0", b"\1a\3\0"))
    digest = Fingerprints().of_item
    assert digest(first) == digest(second) != digest(changed)


def test_value_that_is_nested_too_deeply_is_unknown():
    source = "class Node: ...\nnode = Node()\nnode.neighbors = {node}\ndef f(x): return node"
    assert fingerprint(source) == fingerprint(source)
    assert unknown(source) == {"node"}
    node = define(source)(0)
    assert Fingerprints().of_item(node) != Fingerprints().of_item(node)


@pytest.mark.parametrize(
    "value", ["hashlib.blake2b(key=b'a')", "struct.Struct('i')", "(n for n in [1])", "{'a': [{hashlib.md5()}]}"]
)
def test_value_without_a_pickle_is_unknown(value):
    assert unknown(f"import hashlib, struct\nK, L = {value}, 1\ndef f(x): return K, L") == {"K"}


class Tensor:
    """Like a tensor of PyTorch, it has an address in its pickle."""

    __slots__ = ("data", "device", "dtype", "grad", "requires_grad", "shape")
    __dlpack__, is_leaf = None, True

    def __init__(self, data, address=None):
        self.data, self.dtype, self.shape = data, data.dtype, data.shape

    def __reduce__(self):
        return Tensor, (self.data, id(self))

    def __iter__(self):
        return iter(self.data)


@pytest.mark.parametrize("fits_numpy", [True, False])
def test_array_with_an_address_in_its_pickle_is_compared_by_its_contents(monkeypatch, fits_numpy):
    require("numpy")
    import numpy

    values = numpy.arange(6).reshape(2, 3)
    arrays = values, values.copy(order="F"), values + 1, values.reshape(3, 2), values.view("u8")
    tensors, fingerprints = [*map(Tensor, arrays)], Fingerprints()
    if not fits_numpy:
        monkeypatch.delattr(numpy, "asarray")
    first, equal, *others = map(fingerprints.of_item, tensors)
    assert first == equal
    assert len({first, *others}) == 4
    assert not fingerprints.unknown


@pytest.mark.parametrize("name", ["device", "grad", "requires_grad"])
def test_arrays_with_equal_elements_differ_by_their_device_and_gradient(name):
    require("numpy")
    import numpy

    tensors = [Tensor(numpy.arange(3)) for _ in range(3)]
    for tensor, value in zip(tensors, (1, 1, 2), strict=True):
        setattr(tensor, name, value)
    first, equal, other = map(Fingerprints().of_item, tensors)
    assert first == equal != other


def test_own_module_may_have_the_name_of_a_standard_one(tmp_path, monkeypatch):
    found = []
    monkeypatch.syspath_prepend(tmp_path)
    for factor in ("1", "20"):
        (tmp_path / "wave.py").write_text(f"def height(x): return x * {factor}")
        found.append(fingerprint("from wave import height as f"))
        del sys.modules["wave"]
    assert found[0] != found[1]


def test_item_depends_on_the_code_of_its_class():
    source = "class A:\n  def run(self): return 1\nf = A()"
    first, second, changed = (Fingerprints().of_item(define(one)) for one in (source, source, source.replace("1", "2")))
    assert first == second != changed


def test_equal_strings_in_an_item_need_not_be_one_object():
    text = "some text"
    assert Fingerprints().of_item([text, text]) == Fingerprints().of_item([text, text.upper().lower()])


@pytest.fixture
def install(tmp_path, monkeypatch):
    def install(folder, text):
        (tmp_path / folder / "scoring").mkdir(parents=True, exist_ok=True)
        (tmp_path / folder / "scoring/__init__.py").write_text("from scoring.inner import score")
        (tmp_path / folder / "scoring/inner.py").write_text(text)
        monkeypatch.syspath_prepend(tmp_path / folder)
        forget()

    def forget():
        for name in ("scoring", "scoring.inner"):
            sys.modules.pop(name, None)

    yield install
    forget()


@pytest.mark.parametrize("folder", ["project", "site-packages"])
@pytest.mark.parametrize(
    "source",
    [
        "from scoring import score as f",
        "import scoring\ndef f(x): return scoring.inner.score(x)",
        "import scoring as _\ndef f(x):\n  from scoring import score\n  return score(x)",
    ],
)
def test_change_to_another_module_is_noticed(install, folder, source):
    found = []
    for factor in ("1", "1", "20"):
        install(folder, f"def score(x): return x * {factor}")
        found.append(fingerprint(source))
    assert found[0] == found[1] != found[2]


def test_own_module_that_only_the_function_imports_is_refused(install):
    install("project", "def score(x): ...")
    with pytest.raises(ConfigError, match=r"imports scoring\. Import it before the map"):
        fingerprint("def f(x):\n  import scoring")


def test_one_error_names_all_modules_that_are_not_imported(install, tmp_path, monkeypatch):
    install("project", "def score(x): ...")
    (tmp_path / "weights.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match=r"imports scoring\.inner, weights\. Import them before the map"):
        fingerprint("def g():\n  import weights\ndef f(x):\n  from scoring import inner, score\n  g()")


def test_compiled_functions_of_an_installed_package_are_not_reported():
    require("numpy")
    from numpy.random import SeedSequence

    fingerprints = Fingerprints()
    first, equal, other = (fingerprints.of_item(SeedSequence(seed)) for seed in (1, 1, 2))
    assert first == equal != other
    assert not fingerprints.unknown


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs lazy imports")
@pytest.mark.parametrize("source", ["from rules import price", "import rules\nprice = lambda: rules.price()"])
def test_lazy_import_counts_as_what_it_imports(tmp_path, monkeypatch, source):
    def digests(price, *, is_used=False):
        (tmp_path / "rules.py").write_text(f"def price(): return {price}")
        monkeypatch.delitem(sys.modules, "rules", raising=False)
        scope = {"__name__": "__main__"}
        exec(f"lazy {source}\ndef f(x): return price()", scope)
        if is_used:
            scope["f"](0)
        fingerprints = Fingerprints()
        found = fingerprints.of_function(scope["f"])
        assert not fingerprints.unknown
        return found

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    assert digests(1) == digests(1, is_used=True) != digests(22)
    del sys.modules["rules"]


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs lazy imports")
def test_lazy_import_that_fails_in_any_way_may_be_in_an_unused_branch(tmp_path, monkeypatch):
    (tmp_path / "speaker.py").write_text("raise OSError('This host has no audio library.')")
    monkeypatch.syspath_prepend(tmp_path)
    scope = {"__name__": "__main__"}
    exec("lazy import speaker\ndef f(x): return speaker.play() if x < 0 else x", scope)
    assert Fingerprints().of_function(scope["f"]) == Fingerprints().of_function(scope["f"])
