"""`batchq backoff`: shows a retry policy as a table and a plot, and simulates many jobs failing at once."""

import shutil
import sys
from collections.abc import Sequence
from math import log
from typing import Any

import click

from batchq.admin.herd import WINDOW_MS, RetryStep, curve, herd, histogram, peak, plain
from batchq.backoff import DEFAULT, Called, Curve
from batchq.cli.output import Column, OutputTable, json_line, on_terminal, span, write
from batchq.cli.params import load, span_ms, takes_json, whole, with_options
from batchq.core.settings import config
from batchq.errors import ConfigError

#: Rows of a histogram.
HEIGHT = 8
#: The maximum width of a plot, and its width when stdout is not a terminal.
MAX_WIDTH, PIPED_WIDTH = 120, 80


def fraction(text: str) -> float:
    """Parse a fraction from 0 to 1."""
    try:
        value = float(text)
    except ValueError:
        value = -1.0
    if not 0 <= value <= 1:
        raise click.BadParameter(f"expected a fraction from 0 to 1, found {text!r:.40}; 0.2 means 20% either way")
    return value


def durations(text: str) -> tuple[int, ...]:
    """Parse comma-separated durations."""
    return tuple(span_ms(part.strip()) for part in text.split(","))


_POLICY = with_options(
    click.option("--job", metavar="NAME", help="Use this handler's policy and attempt limit. Loads the app."),
    click.option("--app", metavar="APP", help="module:app, for --job.  [default: BATCHQ_APP]"),
    click.option("--base", "base_ms", type=span_ms, metavar="DURATION", help="The first delay.  [default: 1s]"),
    click.option("--cap", "cap_ms", type=span_ms, metavar="DURATION", help="The longest delay.  [default: 1h]"),
    click.option(
        "--jitter", type=fraction, metavar="FRACTION", help="Proportional jitter, from 0 to 1.  [default: 0.2]"
    ),
    click.option("--full-jitter", is_flag=True, help="Pick a random time between 0 and the delay."),
    click.option("--fixed", is_flag=True, help="Use the same delay each time instead of doubling it."),
    click.option("--delays", type=durations, metavar="D,D,...", help="Use these delays. The last one repeats."),
    click.option(
        "--attempts", type=whole(2, 1000), metavar="N", help="Total number of attempts.  [default: max_attempts]"
    ),
)


@click.command("backoff")
@_POLICY
@click.option(
    "--herd", type=whole(1, 100_000), metavar="N", help="Simulate the retries of this many jobs that fail together."
)
@click.option("--seed", type=whole(0, 2**31), default="0", metavar="N", help="Random seed for --herd.")
@click.option("--png", metavar="PATH", help="Save the plot as PNG. Requires matplotlib.")
@click.option("--svg", metavar="PATH", help="Save the plot as SVG. Requires matplotlib.")
@takes_json
def backoff(
    herd: int | None, seed: int, png: str | None, svg: str | None, as_json: bool, **policy_options: Any
) -> None:
    """Preview a retry policy: each delay, its range with jitter, and the time since the first failure.

    \b
    batchq backoff
    batchq backoff --base 5s --cap 10m --jitter 0.5 --attempts 12
    batchq backoff --job deliver --herd 1000
    batchq backoff --full-jitter --herd 1000 --svg herd.svg
    """
    policy, attempts, name = _policy(**policy_options)
    steps = curve(policy, attempts)
    times = _herds(policy, attempts, herd, seed) if herd else {}
    for path in (png, svg):
        if path is not None:
            _draw(path, name, steps, times)
    if as_json:
        json_line(_as_dict(name, attempts, steps, times))
        return
    write(f"{name}: {attempts} attempts\n\n")
    _table(steps, attempts)
    _plot(steps)
    for words, found in times.items():
        _histogram(words, found, times)


def _policy(
    job: str | None,
    app: str | None,
    base_ms: int | None,
    cap_ms: int | None,
    jitter: float | None,
    full_jitter: bool,
    fixed: bool,
    delays: tuple[int, ...] | None,
    attempts: int | None,
) -> tuple[Curve | Called, int, str]:
    """Return the policy that the options describe, the number of attempts, and a title."""
    shaped = [base_ms, cap_ms, jitter, delays, full_jitter or None, fixed or None]
    if job is not None:
        if any(option is not None for option in shaped):
            raise click.UsageError("--job: the handler has its own policy; remove --base, --cap, --jitter ...")
        found, most = _handler(job, app)
        return found, attempts or most, f"handler {job}"
    if delays is not None and (base_ms is not None or fixed):
        raise click.UsageError("--delays: cannot be combined with --base or --fixed")
    policy, title = _curve_from_options(base_ms, cap_ms, jitter, delays, full_jitter=full_jitter, fixed=fixed)
    return policy, attempts or config.load({}).max_attempts, title


def _curve_from_options(
    base_ms: int | None,
    cap_ms: int | None,
    jitter: float | None,
    delays: tuple[int, ...] | None,
    *,
    full_jitter: bool,
    fixed: bool,
) -> tuple[Curve, str]:
    """Return the curve and its title. Options that are None get their defaults."""
    if base_ms is None:
        base_ms = 1000
    if delays:
        name, steps = "delays", delays
    elif fixed:
        name, steps = "fixed", (base_ms,)
    else:
        name, steps = "exponential", (base_ms,)
    if cap_ms is None:
        cap_ms = max(DEFAULT.cap_ms, *steps)
    if full_jitter:
        jitter = 0.0
    elif jitter is None:
        jitter = DEFAULT.jitter
    policy = Curve(steps, cap_ms, doubling=name == "exponential", jitter=jitter, full=full_jitter)
    jitter_text = "full jitter" if full_jitter else f"jitter {jitter:g}"
    return policy, f"{name} from {span(steps[0])}, cap {span(cap_ms)}, {jitter_text}"


def _handler(name: str, app: str | None) -> tuple[Curve | Called, int]:
    """Return a handler's backoff policy and its number of attempts. Raises AppError or UnknownHandler."""
    loaded, settings, _ = load({"app": app}, "batchq backoff --job NAME --app module:app")
    spec = loaded.registry.get(name)
    return spec.backoff or DEFAULT, spec.max_attempts or settings.max_attempts


def _herds(policy: Curve | Called, attempts: int, jobs: int, seed: int) -> dict[str, list[int]]:
    return {
        f"{jobs:,} jobs that failed at once, without jitter": herd(plain(policy), jobs, attempts, seed),
        f"{jobs:,} jobs that failed at once, with jitter": herd(policy, jobs, attempts, seed),
    }


def _as_dict(name: str, attempts: int, steps: Sequence[RetryStep], times: dict[str, list[int]]) -> dict[str, Any]:
    out: dict[str, Any] = {"policy": name, "attempts": attempts, "steps": [step._asdict() for step in steps]}
    if times:
        without, jittered = (peak(found) for found in times.values())
        out["herd"] = {"returns": len(next(iter(times.values()))), "peak_without": without, "peak_jittered": jittered}
    return out


def _table(steps: Sequence[RetryStep], attempts: int) -> None:
    titles = ("ATTEMPT", "DELAY", "MIN", "MAX", "NEXT AT", "EARLIEST", "LATEST")
    table = OutputTable(*(Column(title, right=True) for title in titles))
    table.page((str(step.attempt), *(span(ms, tenths=True) for ms in step[1:])) for step in steps)
    end = f"{span(steps[-1].at_ms)} after the first failure" if steps else "at once"
    write(f"\nAttempt {attempts} is the last: dead {end}, excluding run time.\n")


def _width() -> int:
    return min(MAX_WIDTH, shutil.get_terminal_size((PIPED_WIDTH, 24)).columns if on_terminal() else PIPED_WIDTH)


def _is_ascii_only() -> bool:
    """Return whether stdout cannot encode block characters."""
    try:
        "█▒".encode(getattr(sys.stdout, "encoding", None) or "ascii")
    except UnicodeEncodeError, LookupError:
        return True
    return False


def _plot(steps: Sequence[RetryStep]) -> None:
    """Draw a bar per step: the minimum delay, then the jitter range. Wide ranges use a logarithmic scale."""
    most = max((step.high_ms for step in steps), default=0)
    if not most:
        return
    least = min(step.low_ms for step in steps)
    room = max(10, _width() - 20)
    logarithmic = least > 0 and most > 50 * least
    solid, spread = "#-" if _is_ascii_only() else "█▒"

    def columns(ms: int) -> int:
        part = (log(ms / least) + 1) / (log(most / least) + 1) if logarithmic else ms / most
        return round(part * room)

    write(f"\ndelay{' (logarithmic)' if logarithmic else ''}, {solid} minimum, {spread} jitter range\n")
    for step in steps:
        low, high = columns(step.low_ms), columns(step.high_ms)
        write(f"{step.attempt:>4} {solid * low}{spread * (high - low)} {span(step.high_ms, tenths=True)}\n")


def _histogram(words: str, times: Sequence[int], all_times: dict[str, list[int]]) -> None:
    """Draw a histogram of retry times. All histograms share the time axis, but each has its own vertical scale."""
    end = max(max(found, default=0) for found in all_times.values())
    bins = max(10, _width() - 8)
    counts = histogram(times, end, bins)
    most = max(counts)
    blocks = " #" if _is_ascii_only() else " ▁▂▃▄▅▆▇█"
    fine = len(blocks) - 1
    write(f"\n{words}: at most {peak(times):,} within {span(WINDOW_MS)}\n")
    for row in range(HEIGHT - 1, -1, -1):
        parts = (count * HEIGHT * fine / most - row * fine for count in counts)
        # Make every non-zero count visible.
        line = "".join(
            blocks[max(0, min(fine, round(part)))] if row or not count else blocks[max(1, min(fine, round(part)))]
            for part, count in zip(parts, counts, strict=True)
        )
        write(f"{most if row == HEIGHT - 1 else '':>6} {line}".rstrip() + "\n")
    last = span(end)
    write(f"{'':>6} 0{last:>{bins - 1}}\n")


def _draw(path: str, name: str, steps: Sequence[RetryStep], times: dict[str, list[int]]) -> None:
    """Save the plot as an image. Raises ConfigError if matplotlib is missing."""
    try:
        from matplotlib.figure import Figure
        from matplotlib.ticker import MaxNLocator
    except ImportError:
        raise ConfigError("--png, --svg: plots require matplotlib; pip install matplotlib") from None
    figure = Figure(figsize=(8, 3 * (1 + len(times))), layout="constrained")
    first, *others = figure.subplots(1 + len(times), squeeze=False)[:, 0]
    attempts = [step.attempt for step in steps]
    first.fill_between(attempts, [s.low_ms / 1000 for s in steps], [s.high_ms / 1000 for s in steps], alpha=0.3)
    first.plot(attempts, [step.base_ms / 1000 for step in steps], marker="o")
    first.xaxis.set_major_locator(MaxNLocator(integer=True))
    first.set(title=name, xlabel="failed attempt", ylabel="delay, s")
    end = max((found[-1] for found in times.values()), default=0) / 1000
    for axes, (words, found) in zip(others, times.items(), strict=True):
        axes.hist([at / 1000 for at in found], bins=200, range=(0, end or 1))
        axes.set(title=words, xlabel="seconds since the failure", ylabel="jobs")
    figure.savefig(path, format="svg" if path.lower().endswith(".svg") else None)
