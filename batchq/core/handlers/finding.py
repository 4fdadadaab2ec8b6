"""The result of a check by `batchq doctor` or `batchq spool check`."""

from typing import NamedTuple

#: While this holds, pools may be unable to report that they run.
CANNOT_SAVE = "Redis cannot save to its disk"


class Finding(NamedTuple):
    #: How serious it is. Each command has its own levels.
    level: str
    #: The subject of the check, such as settings, app, store, queues or spool.
    about: str
    text: str
    #: What to do, or "" if nothing is needed.
    advice: str = ""
    #: The kind of problem, if the overview, `status` and `top` show it too. Otherwise it is only advice.
    kind: str = ""
    #: The queue, and the schedule, handler, job, import, host or database, that a problem is about.
    queue: str = ""
    subject: str = ""
    #: How long a problem has lasted at least, or 0 if that is unknown.
    age_ms: int = 0

    def summary(self) -> dict[str, str]:
        """Return the fields that `batchq doctor --json` prints."""
        return {"level": self.level, "about": self.about, "text": self.text, "advice": self.advice}

    @property
    def sentences(self) -> tuple[str, str]:
        """The text and the advice, each with a capital letter and a full stop."""
        text, advice = (part and f"{part[0].upper()}{part[1:].rstrip('.')}." for part in (self.text, self.advice))
        return text, advice
