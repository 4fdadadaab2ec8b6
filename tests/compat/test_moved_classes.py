"""A step's result and a map's saved results name the module that a class had when they were stored."""

import io
import pickle
from dataclasses import asdict

from batchq import FeedInfo
from batchq.features.parallel.saved_results import _Unpickler
from batchq.features.steps import classes

#: The module of FeedInfo in 0.21.0.
RELEASED = "batchq.features.imports.feed.status"
INFO = FeedInfo("feed-1", "prices", "set_price", None, "current", "2 records", "", "monday.csv", 1, "import-1")


def test_feed_info_that_a_step_has_returned_is_decoded():
    assert classes.decode(["object", RELEASED, "FeedInfo", asdict(INFO)], lambda value: None) == INFO


def test_feed_info_that_a_map_has_saved_is_loaded():
    # This protocol does not store the length of a module's name.
    saved = pickle.dumps(INFO, protocol=2).replace(FeedInfo.__module__.encode(), RELEASED.encode())
    assert RELEASED.encode() in saved
    assert _Unpickler(io.BytesIO(saved)).load() == INFO
