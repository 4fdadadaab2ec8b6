"""The data that 0.13.0 added. Its mark of a finished import expires within a snapshot's age, so the release runs."""

import pytest

from batchq.features.imports.reports.queries import find_import

from .deployment import V0_13, releases_since
from .variants import oldest_in_gate

#: A slower importer saves its progress over the record of one that has finished.
TWO_IMPORTERS = """
from dataclasses import replace
from batchq.features.imports.reports.queries import find_import
from tasks import app, record

with open("labels.csv", "w") as file:
    file.write("label\\nfirst\\nsecond\\n")
found = find_import(app.store, app.import_file("labels.csv", record).id)
replace(found.record, end="stopped", has_final_counts=True).save(app.store)
print(found.id)
"""


@pytest.mark.parametrize("previous", oldest_in_gate(releases_since(V0_13)), indirect=True)
def test_import_that_another_host_has_finished_is_not_cancelled(previous, app):
    found = find_import(app.store, previous.python("-c", TWO_IMPORTERS).strip())
    assert found.batches[0].closed
    assert (found.state, found.waiting, found.record.has_final_counts) == ("stopped", 2, True)
