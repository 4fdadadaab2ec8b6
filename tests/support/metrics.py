"""Reads a pool's Prometheus metrics."""

import re
import urllib.error
import urllib.request
from collections import defaultdict
from collections.abc import Sequence

from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from tests.support.rig import Pool, Rig
from tests.support.waiting import DEADLINE_S

Samples = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def address(rig: Rig, pool: Pool) -> str:
    """Return the metrics URL from the pool's log."""
    [line] = rig.until(lambda: pool.lines("metrics"), "the metrics address is logged")
    return "http://" + line.rpartition("address=")[2]


def get(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def lint(text: str, families: Sequence[Metric]) -> None:
    """Apply the checks of `promtool check metrics` and of a scrape."""
    names = [family.name for family in families]
    assert len(names) == len(set(names)), "a family appears twice"
    for family in families:
        assert family.documentation, family.name
        assert family.type != "unknown", family.name
        written = family.name + "_total" * (family.type == "counter")
        assert f"# TYPE {written} {family.type}\n" in text
        assert family.type == "counter" or not family.name.endswith(("_total", "_count", "_sum", "_bucket")), (
            family.name
        )
        assert not re.search(r"_(ms|milliseconds|minutes|kb|percent)\b", family.name), "a base unit"
        one = [(sample.name, tuple(sorted(sample.labels.items()))) for sample in family.samples]
        assert len(one) == len(set(one)), "a sample appears twice"
        if family.type == "histogram":
            lint_histogram(family)


def lint_histogram(family: Metric) -> None:
    """Check that the buckets are cumulative and that the last equals the count."""
    series: dict[tuple[tuple[str, str], ...], list[float]] = defaultdict(list)
    counts = {tuple(sorted(one.labels.items())): one.value for one in family.samples if one.name.endswith("_count")}
    for sample in family.samples:
        if sample.name.endswith("_bucket"):
            series[tuple(sorted((key, value) for key, value in sample.labels.items() if key != "le"))].append(
                sample.value
            )
    assert counts.keys() == series.keys()
    for labels, parts in series.items():
        assert parts == sorted(parts)
        assert parts[-1] == counts[labels]


def scrape(url: str) -> Samples:
    """Return every sample by name and labels, as read by the Prometheus parser."""
    code, text = get(f"{url}/metrics")
    assert code == 200
    families = list(text_string_to_metric_families(text))
    lint(text, families)
    return {(one.name, tuple(sorted(one.labels.items()))): one.value for family in families for one in family.samples}


def of(samples: Samples, name: str, **labels: str) -> float:
    return samples[name, tuple(sorted(labels.items()))]
