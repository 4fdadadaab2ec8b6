"""Where a running job is and where its time goes, as pools report it and tools show it."""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from batchq.core.util.text import span


class Share(NamedTuple):
    percent: int
    #: A function of the application, with its file and its busiest lines.
    function: str


class Place(NamedTuple):
    """The default is the place of a job that has not been sampled."""

    #: The application's calls, innermost first, each as "function (file:line)".
    calls: tuple[str, ...] = ()
    #: The innermost call, as "module.function", if it is in a library.
    library: str = ""
    #: The largest shares of the attempt's elapsed time.
    shares: tuple[Share, ...] = ()
    #: For how long a C call has kept the worker from sampling. If that is not 0, the calls are from before it.
    gil_held_ms: int = 0

    @classmethod
    def of(cls, report: Mapping[str, Any]) -> Place | None:
        """Return the place in the report of a worker or of a handler call, unless it is missing or damaged."""
        try:
            fields = report["place"]
            shares = tuple(Share(int(share["percent"]), str(share["function"])) for share in fields["shares"])
            return cls(tuple(map(str, fields["calls"])), str(fields["library"]), shares, int(fields["gil_held_ms"]))
        except LookupError, TypeError, ValueError:
            return None

    def as_dict(self) -> dict[str, Any]:
        return self._asdict() | {"shares": [share._asdict() for share in self.shares]}

    @property
    def stack(self) -> str:
        calls = " < ".join(self.calls)
        return f"{calls}, inside {self.library}" if self.library else calls

    @property
    def brief(self) -> str:
        """The innermost call, for a table or a sentence that begins with "in"."""
        if not self.gil_held_ms:
            return "".join(self.calls[:1])
        last = f", last seen in {self.calls[0]}" if self.calls else ""
        return f"a C call that holds the GIL{last}"

    def lines(self) -> Iterator[tuple[str, str]]:
        """Yield a label and a text for each thing that is known, apart from the shares."""
        if self.gil_held_ms:
            yield "blocked", f"a C call has held this worker's GIL for at least {span(self.gil_held_ms)}"
        if self.calls:
            yield "last in" if self.gil_held_ms else "now in", self.stack


def brief_place(report: Mapping[str, Any]) -> str:
    """Return where the longest job of a reported worker is, or an empty string."""
    place = Place.of(report)
    return place.brief if place else ""
