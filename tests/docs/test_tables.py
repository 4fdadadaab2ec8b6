"""The reference's tables of limits, keys, variables and exit codes match the code."""

import re
from datetime import UTC, datetime
from importlib import import_module

import pytest

from batchq import job
from batchq.cli import exits
from batchq.core.handlers import registry
from batchq.core.settings.config import Settings, rules
from batchq.core.util import clock
from batchq.master import lifecycle
from batchq.stores.redis.transport import url
from tests.docs.pages import DOCS, ROOT
from tests.support.dependencies import require

UNITS = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}


def rows(page, section=None):
    """Return the first two cells of each row of a reference page's tables."""
    text = (DOCS / "reference" / page).read_text("utf-8")
    if section:
        text = text.partition(f"## {section}\n")[2].partition("\n## ")[0]
    body = re.sub(r"^\|.*\n\|---.*\n", "", text, flags=re.MULTILINE)
    return re.findall(r"^\| (.*?) \| (.*?) \|", body, re.MULTILINE)


def names(section):
    return {name for first, _ in rows("keys.md", section) for name in re.findall(r"`([^`]+)`", first)}


def constants(module, *names):
    return [getattr(import_module(f"batchq.{module}"), name) for name in names]


def longest(pattern):
    return max(length for length in range(1000) if pattern.fullmatch("a" * length))


def default_and_highest(setting):
    rule = rules()[setting]
    return [getattr(Settings(), rule.name), rule.kind.high]


def limits():
    """Return the numbers of each row, in the order of the page."""
    assert longest(job.ID) == longest(registry.NAME)
    assert constants("features.schedules.stored", "MAX_NAME") == constants("features.schedules.user_input", "MAX_CRON")
    readers = "features.imports.readers"
    return [
        default_and_highest("max_payload"),
        default_and_highest("result_max"),
        constants("core.formats.payload", "MAX_DEPTH"),
        [longest(job.QUEUE)],
        [longest(job.ID)],
        constants("core.handlers.policy", "MAX_LABEL"),
        [job.PRIORITY_MIN, job.PRIORITY_MAX],
        [datetime.fromtimestamp(clock.MAX_FIRE_MS / 1000, UTC).year],
        constants("core.storage.gates", "MAX_PER_WINDOW"),
        constants("core.handlers.options", "MAX_BATCH"),
        constants("core.formats.checkpoint", "MAX_CURSOR_BYTES"),
        constants("core.formats.checkpoint", "MAX_MESSAGE_CHARS"),
        [job.ERROR_MAX],
        constants("core.reporting.transcript", "MAX_LINES", "MAX_BYTES"),
        constants("worker.sampler", "MAX_CALLS", "MAX_SHARES") + constants("master.report", "MAX_CALLS"),
        constants("core.settings.config", "MAX_PROCESSES", "MAX_CONCURRENCY"),
        constants("stores.redis.transport.pool", "MAX_LINKS"),
        constants("spool.inbox_format", "MAX_FILE_LINES", "MAX_FILE_BYTES"),
        constants("spool.disk.reserve", "RESERVE_BYTES"),
        constants("features.schedules.api", "MAX_STORED_BYTES"),
        constants("features.schedules.stored", "MAX_NAME"),
        constants("features.workflows.record", "MAX_STEPS"),
        constants("features.workflows.record", "MAX_EDGES"),
        constants("features.workflows.record", "MAX_DATA_BYTES"),
        constants("features.workflows.builder", "MAX_NESTING"),
        constants("features.workflows.api", "MAX_KEY"),
        constants("core.formats.steps", "MAX_STEPS", "MAX_STEP_BYTES", "MAX_STEPS_BYTES"),
        constants("core.formats.steps", "MAX_SIGNALS", "MAX_SIGNAL_BYTES", "MAX_SIGNALS_BYTES"),
        constants("core.formats.steps", "MAX_NAME_CHARS"),
        [],
        constants("features.imports.stored.owner", "MAX_METADATA_BYTES"),
        constants(f"{readers}.archive", "MAX_UNPACKED", "SMALL", "MAX_RATIO"),
        constants(f"{readers}.archive", "MAX_DIRECTORY"),
        constants(f"{readers}.workbook", "MAX_XML"),
        constants(f"{readers}.xls_workbook", "MAX_XLS"),
        constants(f"{readers}.workbook", "MAX_MERGED"),
        constants(f"{readers}.date_order", "MAX_ROWS"),
        constants(f"{readers}.totals", "_MAX_SUMMED"),
        constants(f"{readers}.exclusion", "MAX_LISTED"),
        constants("features.feeds.known_lines", "MAX_LINES"),
        constants("features.feeds.record", "MAX_FEEDS"),
        constants("features.feeds.record", "MAX_BACKUP_DAYS"),
        constants("features.imports.reports.queries", "MAX_STORED_ROWS", "MAX_STORED_BYTES"),
        constants(f"{readers}.rows", "RAW_MAX"),
        constants("features.imports.reports.report_xlsx", "MAX_ROWS"),
        constants("features.imports.corrections.spreadsheet", "MAX_CELL"),
        constants("features.imports.send.packs", "MAX_ROWS", "MAX_BYTES"),
        constants("webhooks.handler", "PER_HOST"),
        constants("webhooks.addresses", "MAX_PART"),
        constants("webhooks.client", "START_BYTES"),
        [import_module("batchq.ingress.sources").Source.__dataclass_fields__["max_body"].default],
        constants("ingress.signatures", "TOLERANCE_S"),
        constants("ingress.web", "MAX_CALLS"),
        constants("dashboard.web", "MAX_QUERY", "MAX_BODY"),
        constants("dashboard.pages.bulk", "MAX_DOWNLOAD"),
        constants("dashboard.forms", "MAX_EDITED"),
        list(import_module("batchq.dashboard.pages.jobs").GROUP_LIMITS.values()),
        constants("dashboard.pages.queues", "MAX_COUNTED"),
    ]


@pytest.mark.gate
def test_limits_are_those_of_the_code():
    require("starlette", "aiohttp", "arro3.io")
    for (what, limit), expected in zip(rows("sizes.md"), limits(), strict=True):
        numbers = re.findall(r"(-?\d[\d,]*) ?([KMG]iB|)", limit)
        assert [int(digits.replace(",", "")) * UNITS[unit] for digits, unit in numbers] == expected, what


def test_every_key_of_a_source_is_described():
    require("starlette")
    assert names("Keys of a source") == set(import_module("batchq.ingress.sources")._KEYS)


def test_every_url_option_is_described():
    assert names("Redis URL options") == {*url._OPTIONS, "sentinel_username", "sentinel_password"}


@pytest.mark.gate
def test_every_variable_that_the_code_reads_is_described():
    source = "".join(path.read_text("utf-8") for top in ("batchq", "spool") for path in (ROOT / top).rglob("*.py"))
    found = re.findall(r'environ(?:\.get\(|\.pop\(|\[)"([A-Z_]+)"|"([A-Z_]+)" in os\.environ', source)
    read = {re.sub(r"^BATCHQ_.*", "BATCHQ_*", "".join(pair)) for pair in found}
    read.update(constants("integrations.numeric", "_OPENMP", "_ACCELERATE"))
    assert names("Environment variables") == read - {"PYTHONPATH"}


def test_every_exit_code_is_described():
    members = vars(exits) | {"GAVE_UP": lifecycle.GAVE_UP}
    codes = {value for name, value in members.items() if name.isupper() and type(value) is int}
    assert {int(code) for code, _ in rows("keys.md", "Exit codes")} == codes
