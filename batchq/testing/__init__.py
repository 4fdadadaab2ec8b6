"""Test handlers, and code that enqueues jobs, with an in-memory store and a manual clock.

    def test_second_try_delivers():
        with app.testing() as jobs:
            ref = deliver.enqueue("http://...")
            jobs.run_pending()
            jobs.run_for(2)
            assert ref.status() is None

Handlers run through the workers' own code, but without time or memory limits.
"""

from batchq.testing.harness import Harness, Ran
from batchq.worker.app_interface import Runnable as Application

__all__ = ["Application", "Harness", "Ran"]
