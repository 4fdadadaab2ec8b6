"""Embeds the texts of a CSV file in batches, stores the vectors in SQLite, and reports the rows that failed.

The master loads the model once, and its workers share that memory. In this folder, with batchq installed:

    pip install onnxruntime "tokenizers>=1" "huggingface_hub>=1"
    export BATCHQ_APP=embeddings:app
    batchq start -n 8                                    # terminal 1
    batchq import texts.csv --job embed --follow         # terminal 2
    batchq imports                                       # lists the import's ID
    batchq imports ID --failed failed.csv                # writes the failed rows, with their reasons
    python embeddings.py "My parcel has not arrived"     # prints the nearest texts

The first command that imports this file downloads the model (90 MB). Two rows of texts.csv fail on purpose,
so the import exits with 1.
Jobs are stored in var/embeddings beside this file, unless BATCHQ_URL names a Redis server.
"""

import os
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

# Telemetry starts a thread, which would not survive the fork.
os.environ["ORT_DISABLE_TELEMETRY"] = "1"

import numpy as np
import onnxruntime
from huggingface_hub import close_session, hf_hub_download
from tokenizers import Tokenizer

from batchq import App, BatchJob

MODEL = "Xenova/all-MiniLM-L6-v2"
#: The model was made for texts of up to this length.
MAX_TOKENS = 256

app = App(spool=Path(__file__).parent / "var/embeddings")

definition = Tokenizer.from_pretrained(MODEL)
definition.truncation = definition.padding = None
tokenizer = definition.compile()

# The threads of ONNX Runtime do not survive a fork. With one thread, it computes in the worker that calls it.
options = onnxruntime.SessionOptions()
options.intra_op_num_threads = 1
model = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"), options)
# Otherwise the workers would inherit the connection of the download.
close_session()


def vectors_of(texts: list[list[int]]) -> np.ndarray:
    """Return one vector of length 1 for each list of tokens: the mean of its tokens' vectors."""
    tokens = np.zeros((len(texts), max(map(len, texts))), np.int64)
    mask = np.zeros_like(tokens)
    for row, text in enumerate(texts):
        tokens[row, : len(text)] = text
        mask[row, : len(text)] = 1
    inputs = {"input_ids": tokens, "attention_mask": mask, "token_type_ids": np.zeros_like(tokens)}
    [by_token] = model.run(["last_hidden_state"], inputs)
    sums = (by_token * mask[:, :, np.newaxis]).sum(axis=1)
    return (sums / np.linalg.norm(sums, axis=1, keepdims=True)).astype(np.float32)


def connect() -> sqlite3.Connection:
    database = sqlite3.connect(Path(__file__).parent / "vectors.sqlite3", timeout=30)
    database.execute("CREATE TABLE IF NOT EXISTS vectors (id TEXT PRIMARY KEY, text TEXT, vector BLOB)")
    return database


def one_row(id: str, text: str) -> None:
    """The columns of the file."""


@app.job(queue="texts", batch=32, linger=0.2, timeout="5m", signature=one_row)
def embed(jobs: list[BatchJob]) -> None:
    rows, texts = [], []
    for job in jobs:
        tokens = tokenizer.encode(job.kwargs["text"]).ids
        if not job.kwargs["text"].strip():
            job.dead("the text is empty")
        elif len(tokens) > MAX_TOKENS:
            job.dead(f"the text has {len(tokens)} tokens; split it into parts of at most {MAX_TOKENS}")
        else:
            rows.append(job.kwargs)
            texts.append(tokens)
    if not rows:
        return
    values = [(row["id"], row["text"], vector.tobytes()) for row, vector in zip(rows, vectors_of(texts), strict=True)]
    # A batch runs again if its worker is killed, so a row replaces the one with the same id.
    with closing(connect()) as database, database:
        database.executemany("INSERT OR REPLACE INTO vectors VALUES (?, ?, ?)", values)


if __name__ == "__main__":
    [wanted] = vectors_of([tokenizer.encode(sys.argv[1]).ids])
    with closing(connect()) as database:
        stored = database.execute("SELECT vector, text FROM vectors")
        scores = [(float(np.frombuffer(vector, np.float32) @ wanted), text) for vector, text in stored]
    for score, text in sorted(scores, reverse=True)[:3]:
        print(f"{score:.2f}  {text}")
