"""Finds objects that forked processes would inherit."""

import gc
from itertools import chain, compress
from operator import call
from typing import Any


def instances_of(*classes: object) -> list[Any]:
    """Return the objects of exactly these classes. A child finds only its own, because its parent's are frozen."""
    kinds = set(map(id, classes))
    # Python cannot finish a tuple while the heap's list refers to it. The list is therefore filled, searched and
    # emptied in one call of C code, during which no other thread runs.
    heap: list[object] = []
    fill = map(heap.extend, map(call, [gc.get_objects]))
    search = compress(heap, map(kinds.__contains__, map(id, map(type, heap))))
    return [one for one in list(chain(fill, search, map(list.clear, [heap]))) if one is not None]


def with_subclasses(base: type[object]) -> list[type[object]]:
    """Return a class and all that derive from it. Testing each object with `isinstance` would evaluate lazy proxies."""
    classes = [base]
    for subclass in base.__subclasses__():
        classes += with_subclasses(subclass)
    return classes
