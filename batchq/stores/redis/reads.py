"""Read-only queries of the Redis store."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from batchq.core.gates import GateState
from batchq.core.json import orjson
from batchq.errors import ConfigError
from batchq.job import Job, Leases, Page, QueueStats
from batchq.lifecycle import TOTALS, State
from batchq.stores.redis import codec
from batchq.stores.redis.base import RedisBase
from batchq.stores.redis.executor import Command
from batchq.stores.redis.notes import apart, read_error, read_note, refs_in
from batchq.tally import BatchStats, unpack

#: Stands for the row of a job that has none any more.
_LOST_ROW: dict[str, Any] = {"t": 0, "job": "?"}


class RedisReads(RedisBase):
    def queues(self) -> list[str]:
        return sorted(name.decode() for name in self._redis.run(("SMEMBERS", self._keys.top("queues")))[0])

    def _workers(self, queue: str) -> list[str]:
        return [worker.decode() for worker in self._redis.run(("ZRANGE", self._keys.of(queue, "leases"), 0, -1))[0]]

    def stats(self, queue: str) -> QueueStats:
        while True:
            workers = self._workers(queue)
            answer = self._redis.run_script("read/stats", queue, workers, each=workers)
            if answer[0] == b"ok":
                break
        names = ("pending", "delayed", "active", "completed", "dead")
        counts = {name: int(n) for name, n in zip(names, answer[1:6], strict=True)}
        now, end = int(answer[6]), 8 + 2 * int(answer[7])
        heads = [apart(*answer[i : i + 2]) for i in range(8, end, 2) if answer[i]]
        age = max((now - codec.ready_ms(orjson.loads(row), read_note(note).since) for row, note in heads), default=0)
        meta = {answer[i].decode(): answer[i + 1] for i in range(end, len(answer), 2)}
        totals = {name: int(meta.get(name, 0)) for name in TOTALS}
        return QueueStats("paused" in meta, counts, totals, max(0, age))

    def get(self, queue: str, job_id: str) -> Job | None:
        jobs = self._read(queue, [job_id])
        return jobs[0] if jobs else None

    def _read(self, queue: str, ids: Sequence[str], state: State | None = None) -> list[Job]:
        """The jobs of these ids that stand there, in order. Where the state is not known, it is found out."""
        if not ids:
            return []
        workers = self._workers(queue)
        commands: list[Command] = [
            ("HMGET", self._keys.of(queue, name), *ids)
            for name in ("rows", "attempts", "notes", "priority", "results", "batched")
        ]
        commands += [("ZMSCORE", self._keys.of(queue, name), *ids) for name in ("delayed", "dead", "completed")]
        commands += [("SMISMEMBER", self._keys.of(queue, "active", worker), *ids) for worker in workers]
        rows, attempts, notes, priority, results, batched, delayed, dead, completed, *active = self._redis.run(
            *commands
        )
        stored = [apart(row or b"", note) for row, note in zip(rows, notes, strict=True)]
        told = [read_note(note) for _, note in stored]
        shared = self._shared(queue, (line for note in told for line in note.errors))
        jobs = []
        for i, job_id in enumerate(ids):
            if rows[i] is not None:
                row = orjson.loads(stored[i][0])
            elif state is not None and any(scores[i] is not None for scores in (delayed, dead, completed)):
                # Its row was deleted from outside. What nobody sees nobody could remove, and sweeps would stop at it.
                row = _LOST_ROW
            else:
                continue
            forgiven, crashes, lost, cancel, since, reason, errors = told[i]
            worker = next((w for w, held in zip(workers, active, strict=True) if held[i]), "")
            found, since_ms = State.PENDING, codec.ready_ms(row, since)
            if delayed[i] is not None:
                found, since_ms = State.DELAYED, int(float(delayed[i])) // 4096
            elif dead[i] is not None:
                found, since_ms = State.DEAD, int(float(dead[i]))
            elif completed[i] is not None:
                found, since_ms = State.COMPLETED, int(float(completed[i]))
            elif worker:
                found = State.ACTIVE
            if state is not None and found is not state:
                continue
            jobs.append(
                Job(
                    id=job_id,
                    queue=queue,
                    job=row["job"],
                    state=found,
                    attempts=int(attempts[i] or 0),
                    priority=int(priority[i] or 0),
                    enqueued_ms=row["t"] or since_ms,
                    args=row.get("args", []),
                    kwargs=row.get("kwargs", {}),
                    since_ms=since_ms,
                    forgiven=forgiven,
                    crashes=crashes,
                    lost=lost,
                    reason=reason if row is not _LOST_ROW else "row lost",
                    errors=tuple(read_error(line, row["t"] or since_ms, shared) for line in errors),
                    worker=worker,
                    cancel=bool(cancel),
                    result=orjson.loads(results[i]) if results[i] else None,
                    max_attempts=row.get("max"),
                    timeout_ms=row.get("timeout"),
                    keep_ms=row.get("keep"),
                    batch=(batched[i] or b"").decode(),
                )
            )
        return jobs

    def _shared(self, queue: str, lines: Iterable[bytes]) -> dict[bytes, bytes | None]:
        """What these errors refer to, and what that refers to."""
        found: dict[bytes, bytes | None] = {}
        while wanted := sorted(refs_in(lines) - found.keys()):
            ends = self._redis.run(("HMGET", self._keys.of(queue, "traces"), *wanted))[0]
            found.update(zip(wanted, ends, strict=True))
            lines = filter(None, ends)
        return found

    def jobs(self, queue: str, state: State, *, cursor: str = "", limit: int = 100) -> Page:
        match state:
            case State.PENDING:
                ids, cursor = self._page_pending(queue, cursor, limit)
            case State.ACTIVE:
                ids, cursor = self._page_active(queue, cursor, limit)
            case State.DELAYED | State.DEAD | State.COMPLETED:
                ids, cursor = self._page_sorted(queue, state.value, cursor, limit)
            case _:
                return Page((), "")
        return Page(tuple(self._read(queue, ids, state)), cursor)

    def _page_pending(self, queue: str, cursor: str, limit: int) -> tuple[list[str], str]:
        """In claim order: priorities above 0, the list, those below 0. The cursor is the place: `<part>:<offset>`."""
        part, offset = _place(cursor, 0, 2)
        ids: list[str] = []
        while part < 3 and len(ids) < limit:
            want = limit - len(ids)
            if part == 1:
                command: Command = ("LRANGE", self._keys.of(queue, "pending"), offset, offset + want - 1)
            else:
                low, high = ("-inf", "(0") if part == 0 else ("(0", "+inf")
                command = ("ZRANGEBYSCORE", self._keys.of(queue, "prioritized"), low, high, "LIMIT", offset, want)
            got = [item.decode() for item in self._redis.run(command)[0]]
            ids += got
            offset += len(got)
            if len(got) < want:
                part, offset = part + 1, 0
        return ids, f"{part}:{offset}" if part < 3 else ""

    def _page_active(self, queue: str, cursor: str, limit: int) -> tuple[list[str], str]:
        """By worker and id; the cursor is the last one seen."""
        if cursor and "\n" not in cursor:
            raise _no_cursor(cursor)
        workers = self._workers(queue)
        sets = (
            self._redis.run(*(("SMEMBERS", self._keys.of(queue, "active", worker)) for worker in workers))
            if workers
            else []
        )
        all_claims = [f"{w}\n{item.decode()}" for w, held in zip(workers, sets, strict=True) for item in held]
        page = sorted(claim for claim in all_claims if claim > cursor)[:limit]
        more = len(page) == limit
        return [claim.partition("\n")[2] for claim in page], page[-1] if more else ""

    def _page_sorted(self, queue: str, name: str, cursor: str, limit: int) -> tuple[list[str], str]:
        """By score; the cursor is the last one seen, `<score>:<id>`, so that removals on the way skip nothing."""
        key, start = self._keys.of(queue, name), 0
        if cursor:
            score, colon, last = cursor.partition(":")
            if not colon or not score.isdigit():
                raise _no_cursor(cursor)
            # Members of one score stand in the order of their ids: behind those below, and those up to the last seen.
            rank, below = self._redis.run(("ZRANK", key, last), ("ZCOUNT", key, "-inf", f"({score}"))
            start = int(rank) + 1 if rank is not None else int(below)
        flat = self._redis.run(("ZRANGE", key, start, start + limit - 1, "WITHSCORES"))[0]
        ids = [item.decode() for item in flat[::2]]
        more = len(ids) == limit
        return ids, f"{int(float(flat[-1]))}:{ids[-1]}" if more else ""

    def gates(self, queue: str, *, closed: bool = True) -> list[GateState]:
        flat = self._redis.run(("HGETALL", self._keys.of(queue, "gates")))[0]
        pairs = ((flat[i], flat[i + 1]) for i in range(0, len(flat), 2))
        told = {name: text.decode().split() for name, text in pairs if closed or not text.startswith(b"closed ")}
        if not told:
            return []
        key = self._keys.of(queue, "waiters")
        counts = self._redis.run(*(("ZLEXCOUNT", key, b"[%b\0" % name, b"(%b\1" % name) for name in told))
        return [
            codec.read_gate(name.decode(), words, int(waiting))
            for (name, words), waiting in sorted(zip(told.items(), counts, strict=True))
        ]

    def batch(self, queue: str, batch_id: str) -> BatchStats | None:
        packed = self._redis.run(("HGET", self._keys.of(queue, "batches"), batch_id))[0]
        return None if packed is None else unpack(batch_id, queue, packed)

    def batches(self, queue: str, *, skip: int = 0, limit: int = 100) -> list[BatchStats]:
        ids = self._redis.run(("ZRANGE", self._keys.of(queue, "batch_ends"), skip, skip + limit - 1, "REV"))[0]
        packed = self._redis.run(("HMGET", self._keys.of(queue, "batches"), *ids))[0] if ids else []
        return [unpack(id.decode(), queue, one) for id, one in zip(ids, packed, strict=True) if one is not None]

    def leases(self, queue: str) -> Leases:
        flat, now = self._redis.run(
            ("ZRANGE", self._keys.of(queue, "leases"), 0, -1, "WITHSCORES"), *self._time_commands()
        )[0:2]
        ends = {flat[i].decode(): int(float(flat[i + 1])) for i in range(0, len(flat), 2)}
        return Leases(self.now_ms() if self._redis.has_clock_offset else int(now[0]) * 1000 + int(now[1]) // 1000, ends)

    def _time_commands(self) -> list[Command]:
        return [("TIME",), ("GET", self._keys.top("clock-offset"))] if self._redis.has_clock_offset else [("TIME",)]

    def now_ms(self) -> int:
        now, *offset = self._redis.run(*self._time_commands())
        us = int(now[0]) * 1_000_000 + int(now[1]) + (int(offset[0] or 0) if offset else 0)
        return us // 1000

    def masters(self) -> list[dict[str, Any]]:
        names = self._redis.run(("ZRANGEBYSCORE", self._keys.top("masters"), f"({self.now_ms()}", "+inf"))[0]
        if not names:
            return []
        # Not by one MGET: in a cluster these keys are in many slots.
        values = self._redis.run(*(("GET", self._keys.top(f"master:{name.decode()}")) for name in names))
        return [orjson.loads(value) for value in values if value]


def _place(cursor: str, start: int, last: int) -> tuple[int, int]:
    if not cursor:
        return start, 0
    part, colon, offset = cursor.partition(":")
    if not (colon and part.isdigit() and offset.isdigit() and int(part) <= last):
        raise _no_cursor(cursor)
    return int(part), int(offset)


def _no_cursor(cursor: str) -> ConfigError:
    return ConfigError(f"cursor: {cursor!r:.60} is none of this store's; use the one that the page before gave")
