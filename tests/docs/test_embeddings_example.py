"""examples/embeddings stores every vector, through a killed worker and a reload. It downloads a model."""

import csv
import json
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import psutil
import pytest

from tests.support import ROOT
from tests.support.dependencies import require
from tests.support.program import Program
from tests.support.servers import die_with_parent
from tests.support.shell import for_downloads
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.slow]

EXAMPLE = ROOT / "examples" / "embeddings"
MORE_ROWS = 600

ARE_RIGHT = """
import numpy as np
from embeddings import connect, tokenizer, vectors_of

for text, vector in connect().execute("SELECT text, vector FROM vectors"):
    assert np.allclose(np.frombuffer(vector, np.float32), vectors_of([tokenizer.encode(text).ids])[0], atol=1e-4), text
"""


def test_first_start_downloads_the_model_without_a_warning(tmp_path):
    require("onnxruntime", "tokenizers", "huggingface_hub")
    site = Program(
        tmp_path,
        {"embeddings.py": (EXAMPLE / "embeddings.py").read_text()},
        HF_HUB_CACHE=str(tmp_path / "hub"),
        **for_downloads(),
    )
    log = site.run("-m", "batchq", "start", "-n", "1", "--burst", "embeddings:app").stderr
    assert " started " in log
    assert " warning " not in log


def test_every_text_is_embedded_or_reported(tmp_path):
    require("onnxruntime", "tokenizers", "huggingface_hub")
    files = {name: (EXAMPLE / name).read_text() for name in ("embeddings.py", "texts.csv")}
    files["texts.csv"] += "".join(
        f"more-{n},Item {n} of the catalog is {'very ' * (n % 9)}blue.\n" for n in range(MORE_ROWS)
    )
    site = Program(tmp_path, files, **for_downloads(), BATCHQ_APP="embeddings:app")
    site.run("-m", "batchq", "import", "texts.csv", "--job", "embed")
    site.run("embeddings.py", "This creates the table.")
    log = tmp_path / "pool.log"

    def the_import():
        return json.loads(site.run("-m", "batchq", "imports", "--json").stdout)

    def workers_with_a_batch(master):
        workers = psutil.Process(master.pid).children()
        return [one for one in workers if any(file.path.endswith("vectors.sqlite3") for file in one.open_files())]

    command = [sys.executable, "-m", "batchq", "start", "-n", "8"]
    with log.open("w") as file, closing(sqlite3.connect(tmp_path / "vectors.sqlite3")) as database:
        # No batch can finish until this lock is released.
        database.execute("BEGIN IMMEDIATE")
        with subprocess.Popen(command, cwd=tmp_path, env=site.env, stderr=file, preexec_fn=die_with_parent) as master:
            try:
                until(lambda: workers_with_a_batch(master), "a worker has a batch", 120)[0].kill()
                master.send_signal(signal.SIGHUP)
                database.rollback()
                until(lambda: " reloaded " in log.read_text(), "the reload", 120)
                until(lambda: the_import()["state"] == "finished", "the end of the import", 300)
            finally:
                master.terminate()
        stored = {row_id for [row_id] in database.execute("SELECT id FROM vectors")}

    assert master.returncode == 0
    assert stored == {"1", "2", "3", "5", "6", "7", "8", "10", *(f"more-{n}" for n in range(MORE_ROWS))}
    site.run("-c", ARE_RIGHT)
    site.run("-m", "batchq", "imports", the_import()["id"], "--failed", "failed.csv")
    with (tmp_path / "failed.csv").open(encoding="utf-8-sig") as report:
        empty, too_long = csv.DictReader(report)
    assert (empty["id"], too_long["id"]) == ("4", "9")
    assert "the text is empty" in str(empty)
    assert "272 tokens" in str(too_long)
    nearest = site.run("embeddings.py", "My parcel has not arrived").stdout.splitlines()[0]
    assert nearest.endswith("The package was never delivered.")
