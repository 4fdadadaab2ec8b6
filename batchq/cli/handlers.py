"""`batchq handlers`: counts and times per handler."""

import click

from batchq.cli.exits import flush, say
from batchq.cli.output import Column, OutputTable, json_line, precise_span, when, write
from batchq.cli.params import note_unknown_queue, open_app, span_ms, takes_json, takes_queue, takes_store
from batchq.features.history.handlers import MAX_PERIOD_MS, Figures, Report, is_beyond_buckets, summaries

_FIGURES = [Column(title, right=True) for title in ("RUNS", "FAILED", "P50", "P95", "WAIT P95", "CPU")]


@click.command("handlers")
@click.argument("name", metavar="[NAME]", required=False)
@takes_queue
@click.option("--since", "period_ms", type=span_ms, default="1d", metavar="DURATION", help="Up to 7d.  [default: 1d]")
@takes_json
@takes_store
def handlers(
    name: str | None, queue: str | None, period_ms: int, as_json: bool, url: str | None, prefix: str | None
) -> None:
    """Show each handler's attempts, failures, run time, wait and CPU time. With NAME, show one handler over time.

    CHANGE compares the p95 run time under the newest release of the application with that under the one before. It
    is shown if both have 50 runs, and one time exceeds the other by at least 25% and 5 ms.

    \b
    batchq handlers --since 1h
    batchq handlers send_invoice
    """
    if period_ms > MAX_PERIOD_MS:
        raise click.BadParameter("the statistics cover at most 7d", param_hint="--since")
    with open_app(url, prefix, only_look=True) as app:
        note_unknown_queue(app, queue)
        report = summaries(app.store, [queue] if queue else app.store.queues(), period_ms)
    if name:
        named = [one for one in report.handlers if name in (one.handler, one.handler.rpartition(".")[2])]
        report = report._replace(handlers=named)
    if as_json:
        json_line(report.as_dict())
    elif report.handlers:
        (_over_time if name else _totals)(report)
        for at_ms, release in report.deployments[-5:]:
            write(f"release {release} started at {when(at_ms)[:19]}\n")
    flush()
    if not report.handlers:
        say("batchq: no attempts in this period. Pools report them every 10 seconds.")


def _cells(figures: Figures) -> tuple[str, ...]:
    percentiles = map(_percentile, (figures.p50_ms, figures.p95_ms, figures.wait_p95_ms))
    return str(figures.count), str(figures.failures), *percentiles, precise_span(figures.cpu_ms)


def _percentile(ms: float | None) -> str:
    if ms is None:
        return "-"
    return ">1h" if is_beyond_buckets(ms) else precise_span(ms)


def _totals(report: Report) -> None:
    OutputTable(
        Column("HANDLER", min_width=20), Column("QUEUE", optional=1), *_FIGURES, Column("CHANGE", right=True)
    ).page((one.handler, one.queue, *_cells(one.total), one.describe_change() or "-") for one in report.handlers)


def _over_time(report: Report) -> None:
    OutputTable(Column("FROM", fixed=True), Column("HANDLER", optional=2), Column("QUEUE", optional=1), *_FIGURES).page(
        (when(report.start_ms + step * report.step_ms)[:16], one.handler, one.queue, *_cells(figures))
        for one in report.handlers
        for step, figures in enumerate(one.series)
        if figures is not None
    )
