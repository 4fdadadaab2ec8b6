"""Makes batchq's random ids and names depend on the seed. The stores use ids to order jobs that are otherwise equal."""

import os
import random

from batchq import backoff, job
from batchq.core.formats.batch import map_id_prefix
from batchq.features.outbox import sender


def seed_randomness(patch, seed):
    patch.setattr(os, "urandom", random.Random(f"names {seed}").randbytes)
    patch.setattr(backoff, "_shared", random.Random(f"jitter {seed}"))
    # These would continue from the process's earlier tests.
    for value in (job._ids, map_id_prefix, sender._keys):
        patch.setattr(value, "_by_pid", {})
