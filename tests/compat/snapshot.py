"""Save a deployment's Redis keys, databases and files as JSON, and restore them without using batchq.

Restoring changes only what depends on time and place:

- All timestamps move by the same amount, so the data is always about an hour old and never expires.
- Redis keys get the test's prefix.
- File names that contain a hash of the store's address get the hash of the test's store.
"""

import base64
import hashlib
import json
import re
import sqlite3
import sys
import time
import zlib
from contextlib import closing
from urllib.parse import urlsplit

from .deployment import HERE, V0_1, releases_since

DATA = HERE / "data"
AGE_MS = 3_600_000
#: A number within this distance of the time of saving is a timestamp.
WINDOW_MS = 60 * 86_400_000
#: Timestamps move by a multiple of this, because the handlers' statistics are stored in steps of 10 minutes.
STEP_MS = 600_000
#: Units per millisecond: milliseconds, microseconds, scores of Redis's delayed set, and nanoseconds.
SCALES = (1, 1000, 4096, 1_000_000)


def recorded(scenario="", since=V0_1):
    """Return the releases whose data of a scenario is kept: the first, the last, and those that changed its form."""
    suffix = scenario and f"-{scenario}"
    return [release for release in releases_since(since) if (DATA / f"{release}-spool{suffix}.json").exists()]


def store_hashes(deployment):
    """Compute the hashes in file names as the releases do. Later versions must find files under these names."""
    url = deployment.url
    store = str(deployment.spool) if url.startswith("spool:") else f"{url} {deployment.prefix}"
    blob_store = store.removeprefix("redis://")
    address = f"localhost:{urlsplit(url).port}/0 {deployment.prefix}"

    def import_hash(name, handler, *owner):
        key = json.dumps([f"name:{name}", handler, store, *owner], separators=(",", ":"), ensure_ascii=False)
        return hashlib.sha256(key.encode()).hexdigest()[:32]

    return {
        "<import>": import_hash("rows", "record"),
        "<by-table>": import_hash("by-table", "load"),
        "<by-file>": import_hash("by-file", "load"),
        "<by-day>": import_hash("by-day", "stock"),
        "<by-hour>": import_hash("by-hour", "stock"),
        "<by-bill>": import_hash("by-bill", "bill"),
        "<by-shift>": import_hash("by-shift", "bill"),
        "<by-parcel>": import_hash("by-parcel", "ship"),
        "<by-truck>": import_hash("by-truck", "ship"),
        "<by-depot>": import_hash("by-depot", "ship"),
        "<by-order>": import_hash("by-order", "book"),
        "<by-line>": import_hash("by-line", "book"),
        "<by-report>": import_hash("by-report", "book"),
        "<by-price>": import_hash("by-price", "save"),
        "<by-cost>": import_hash("by-cost", "save"),
        "<by-stock>": import_hash("by-stock", "count"),
        "<north>": import_hash("by-owner", "load_rows", "north", {"tenant": "north"}),
        "<south>": import_hash("by-owner", "load_rows", "south", {"tenant": "south"}),
        "<blobs>": hashlib.sha256(blob_store.encode()).hexdigest()[:8],
        "<address>": hashlib.sha256(address.encode()).hexdigest()[:12],
    }


def dump_key(client, key):
    """Return the command that recreates a key. Unlike an RDB file, it works on every server version."""
    match client.type(key):
        case b"string":
            return ["SET", client.get(key)]
        case b"list":
            return ["RPUSH", *client.lrange(key, 0, -1)]
        case b"set":
            return ["SADD", *sorted(client.smembers(key))]
        case b"hash":
            return ["HSET", *(part for pair in sorted(client.hgetall(key).items()) for part in pair)]
        case b"zset":
            members = client.zrange(key, 0, -1, withscores=True)
            return ["ZADD", *(part for member, score in members for part in (f"{score:.17g}", member))]
    raise ValueError(f"Unsupported type of key {key}.")


def dump_database(path):
    """Return SQL statements that recreate the database. Blobs are text, so that their timestamps can be moved."""

    def readable(blob):
        text = bytes.fromhex(blob[1]).decode().replace("'", "''")
        return f"CAST('{text}' AS BLOB)"

    with closing(sqlite3.connect(path)) as db:
        names = ("page_size", "auto_vacuum", "application_id", "user_version", "journal_mode")
        pragmas = [f"PRAGMA {name}={db.execute(f'PRAGMA {name}').fetchone()[0]};" for name in names]
        return pragmas + [re.sub(r"(?<=[(,])X'([0-9A-F]*)'", readable, line) for line in db.iterdump()]


def save(name, deployment, client, expected):
    folder = deployment.folder
    data = {"saved_ms": time.time_ns() // 1_000_000, "expected": expected}
    data["folders"] = sorted(
        str(path.relative_to(folder)) for p in ("queue*/**/", "blobs/", "resume/") for path in folder.glob(p)
    )
    patterns = ("queue/FORMAT", "queue/gate", "queue/inbox/*/*", "queue.imports/*.json", "rows.csv")
    patterns += ("queue.corrections/*.json", "queue.corrections/*.table", "queue.corrections/*.feed")
    data["files"] = {str(path.relative_to(folder)): path.read_text() for p in patterns for path in folder.glob(p)}
    binary = (path for p in ("queue.corrections/*.rows", "by-*.csv") for path in folder.glob(p))
    data["binary_files"] = {str(path.relative_to(folder)): base64.b64encode(path.read_bytes()) for path in binary}
    patterns = ("blobs/*", "resume/*", "queue.corrections/*.rows.*", "queue.corrections/*.keys")
    large = (path for p in patterns for path in folder.glob(p))
    data["compressed_files"] = {
        str(path.relative_to(folder)): base64.b64encode(zlib.compress(path.read_bytes())) for path in large
    }
    if client:
        data["keys"] = {
            key.decode().removeprefix(deployment.prefix): [ttl_ms, *dump_key(client, key)]
            for key in sorted(client.keys())
            if (ttl_ms := client.pttl(key)) == -1 or ttl_ms > AGE_MS
        }
    else:
        data["sql"] = dump_database(deployment.spool / "queue.db")
    if (folder / "shop.db").exists():
        data["outbox_sql"] = dump_database(folder / "shop.db")
    text = json.dumps(data, indent=1, default=bytes.decode).replace(str(folder), "/app")
    for path, shown in ((sys.prefix, "/venv"), (sys.base_prefix, "/python"), (HERE.parents[1], "/source")):
        text = text.replace(f"{path}/", f"{shown}/")
    for placeholder, value in store_hashes(deployment).items():
        text = text.replace(value, placeholder)
    (DATA / f"{name}.json").write_text(text + "\n")


def add_part(name, part, value):
    """Add what the release did after the snapshot was saved."""
    path = DATA / f"{name}.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {part: value}, indent=1) + "\n")


def move_timestamps(text):
    saved_ms = json.loads(text)["saved_ms"]
    shift_ms = time.time_ns() // 1_000_000 - AGE_MS - saved_ms
    shift_ms -= shift_ms % STEP_MS

    def move(match):
        if match["fraction"]:
            return match[0]
        for scale in SCALES:
            if abs(int(match[0]) // scale - saved_ms) < WINDOW_MS:
                return str(int(match[0]) + shift_ms * scale)
        return match[0]

    # The name of an inbox file in `work/` starts with the time at which it was picked up, in hexadecimal.
    text = re.sub(r"(?<=inbox/work/)[0-9a-f]{12}", lambda match: f"{int(match[0], 16) + shift_ms:012x}", text)
    # The digits of an escaped control character are not part of a number that follows it.
    # A float such as 0.7380000000000001 is matched whole, because its decimals can look like a timestamp.
    return re.sub(r'(?P<fraction>": \d{1,9}\.\d+)|(?<!\\u000)[1-9]\d{12,}', move, text)


def restore(name, deployment, client=None, *, keep_times=False, part="expected"):
    """Restore a snapshot, and return what the version that wrote it reported about the data."""
    text = (DATA / f"{name}.json").read_text()
    if not keep_times:
        text = move_timestamps(text)
    for placeholder, value in store_hashes(deployment).items():
        text = text.replace(placeholder, value)
    data = json.loads(text)
    for path in data["folders"]:
        (deployment.folder / path).mkdir(mode=0o700)
    for path, content in data["files"].items():
        (deployment.folder / path).touch(mode=0o600)
        (deployment.folder / path).write_text(content)
    for path, content in data.get("binary_files", {}).items():
        (deployment.folder / path).write_bytes(base64.b64decode(content))
    for path, content in data.get("compressed_files", {}).items():
        (deployment.folder / path).write_bytes(zlib.decompress(base64.b64decode(content)))
    for key, (ttl_ms, command, *args) in data.get("keys", {}).items():
        client.execute_command(command, deployment.prefix + key, *args)
        if ttl_ms > 0:
            client.pexpire(deployment.prefix + key, ttl_ms - AGE_MS)
    for key, path in (("sql", deployment.spool / "queue.db"), ("outbox_sql", deployment.folder / "shop.db")):
        if key in data:
            path.touch(mode=0o600)
            with closing(sqlite3.connect(path)) as db:
                db.executescript("\n".join(data[key]))
    return data[part]
