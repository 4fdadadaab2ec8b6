"""Write the data that needs 0.19.0: names of parameters, zones, parked and held jobs, taken ids and stamps of files."""

import os
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

from .deployment import Deployment

START = ("start", "tasks_0_19:app", "-n", "1", "--sweep", "50ms", "--burst", "-q")
MEETING = datetime(2030, 3, 28, 9, tzinfo=ZoneInfo("Europe/Berlin"))
CHARGE = (
    "import os, sys; os.environ['FIRST_DEPLOYMENT'] = '1'; from tasks_0_19 import charge\n"
    "charge.options(job_id=sys.argv[1]).enqueue(*map(int, sys.argv[2:]))"
)
#: The process ends before the commit, which would have ended the job's delay.
HOLD = """
import os, django
from django.conf import settings
from django.db import transaction
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
from tasks import record
with transaction.atomic():
    record.options(queue="held", job_id="held").enqueue("held")
    os._exit(0)
"""
FILES = {"by-kept.csv": "1", "by-moved.csv": "22", "by-edited.csv": "333"}
MEASURE = "import os, sys, batchq; print(*batchq.map(os.path.getsize, sys.argv[1:], processes=1, resume='resume'))"


def main():
    from tasks_0_19 import app, plan, record, remind

    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    plan.options(job_id="plan").enqueue(MEETING)
    record.options(queue="zoned", job_id="completed").enqueue("completed")
    app.cancel(record.options(queue="zoned", job_id="cancelled").enqueue("cancelled").id)
    deployment.python("-c", CHARGE, "parked", "7", "5")
    deployment.cli(*START, "zoned,named")
    assert "was sent as 'fee'" in app.get("parked").errors[0]["error"]

    remind.enqueue(MEETING)
    deployment.python("-c", CHARGE, "moved", "8", "5")
    deployment.python("-c", CHARGE, "fits", "9")
    deployment.python("-c", HOLD)
    assert app.get("held").state == "delayed"

    for name, text in FILES.items():
        Path(name).write_text(text)
    deployment.python("-c", MEASURE, *FILES)
    Path("expected.json").write_text("{}")


if __name__ == "__main__":
    main()
