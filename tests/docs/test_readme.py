"""The README's length, the way from its first program to production, and the commits of the releases."""

import re

import pytest

from tests.compat.deployment import RELEASES
from tests.docs.pages import DOCS, ROOT, blocks
from tests.docs.reader import Page, Reader
from tests.support.servers import Server, flavours

README = ROOT / "README.md"


def test_readme_has_at_most_1000_words():
    assert len(README.read_text("utf-8").split()) <= 1000


@pytest.mark.process
def test_first_program_passes_doctor_after_the_production_page(tmp_path):
    page = list(blocks(DOCS / "production.md"))
    [configuration] = [block.text for block in page if block.title == "redis.conf"]
    server = Server(flavours()[0], *re.sub(r"(?m)^(?=\w)", "--", configuration).split())
    replacements = {"redis://127.0.0.1:6379/0": server.url, "/var/lib/batchq": str(tmp_path / "lasting")}
    try:
        with Reader(tmp_path, Page(), replacements) as reader:
            # The tests' folder may be in memory, or in a container's own layer.
            reader.env["BATCHQ_FALLBACK_EPHEMERAL"] = "true"
            reader.read(next(blocks(README, "python")))
            for block in page:
                if block.text.startswith("batchq start"):
                    # This pool must outlast its block.
                    start, _, rest = block.text.partition("\n")
                    reader.type(start.replace("-n 8", "-n 1"))
                    reader.read(block._replace(text=rest))
                else:
                    reader.read(block)
            reader.finish()
    finally:
        server.stop()
    assert not re.search("appendonly|snapshots|maxmemory|no time limit", reader.outputs["batchq doctor"])


def test_changelog_names_the_released_commits():
    named = dict(re.findall(r"^## (\S+) \(commit (\w+)\)$", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.M))
    assert tuple(reversed(named.values())) == RELEASES
