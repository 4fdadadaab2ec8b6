"""The Redis store. Each state transition is one script in `lua/`; docs/redis-layout.md describes the keys."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, ClassVar

from batchq.core.chunks import chunked, row_size
from batchq.core.clock import SYSTEM
from batchq.core.gates import Admission
from batchq.core.json import orjson
from batchq.core.policy import RECHECK_MS, expired_error, join_results
from batchq.core.store import MAX_BYTES, MAX_JOBS, PROMOTE_LIMIT, Traits, Waiter
from batchq.core.workflows import WorkflowStore
from batchq.errors import InternalError, StoreError, StoreFull
from batchq.job import (
    Claim,
    Claims,
    Exchange,
    Lost,
    Mark,
    NewJob,
    Outcome,
    Promoted,
    Renewal,
    Sealed,
)
from batchq.lifecycle import State, Word
from batchq.stores.redis import codec
from batchq.stores.redis.ahead import SentAhead
from batchq.stores.redis.diagnostics import RedisDiagnostics
from batchq.stores.redis.executor import Command, Reply
from batchq.stores.redis.forwarding import Adopted, Parcelled, RedisForwarding
from batchq.stores.redis.monitor import RedisMonitor
from batchq.stores.redis.repair import RedisRepair
from batchq.stores.redis.replies import denied
from batchq.stores.redis.schedules import RedisSchedules
from batchq.stores.redis.scripts import QUEUE_KEYS, Arg, commands, shipped
from batchq.stores.redis.waiting import WAIT_S, RedisStandingClaim
from batchq.stores.redis.workflows import RedisWorkflows
from batchq.tally import NewBatch

__all__ = ["Adopted", "Parcelled", "RedisStore"]

#: How many pending entries one script call may scan. The server is blocked meanwhile.
WALK = 250_000


class RedisStore(RedisMonitor, RedisRepair, RedisSchedules, RedisForwarding, RedisDiagnostics):
    """Stores jobs in Redis 7.0 or newer, or in Valkey."""

    #: True once this process has seen a claim that may hold a permit. Until then the plain scripts are enough.
    meets_gates: ClassVar[bool] = False

    traits = Traits(kind="redis", shared=True, durable=True, idle_wait_s=WAIT_S + 1.0)

    def enqueue(
        self, queue: str, jobs: Sequence[NewJob], mark: Mark | None = None, *, max_pending: int = 0
    ) -> list[Word]:
        if not jobs:
            return []
        chunks = list(chunked(jobs, row_size))
        if mark is not None and len(chunks) > 1:
            raise ValueError(
                f"{len(jobs)} jobs exceed the limit for one store call: at most {MAX_JOBS} jobs and {MAX_BYTES} bytes"
            )
        return join_results([self._enqueue(queue, chunk, mark, max_pending) for chunk in chunks])

    def _enqueue(self, queue: str, jobs: Sequence[NewJob], mark: Mark | None, max_pending: int) -> list[Word]:
        announce = self._announcement(queue)
        words, announced = self._redis.enqueue(
            self._enqueue_call(queue, jobs, max_pending),
            lambda reply: codec.read_enqueued(queue, jobs, reply, max_pending),
            mark,
            announce,
        )
        if announced:
            self._announced[queue] = time.monotonic()
        return words

    def send_ahead(self, queue: str, jobs: Sequence[NewJob], mark: Mark | None = None) -> SentAhead[list[Word]] | None:
        if self._announcement(queue):
            return None
        return self._redis.enqueue_ahead(
            self._enqueue_call(queue, jobs, 0), lambda reply: codec.read_enqueued(queue, jobs, reply), mark
        )

    def register(self, queue: str, worker: str, lease_ms: int) -> Word:
        """Start a lease. Raises StoreDenied if the user may not run a command that the scripts need."""
        word, *lacks = self._redis.run_script("register", queue, [worker, lease_ms, *commands()])
        if lacks:
            raise denied(
                self._redis.where, f"this user has no permissions to run the '{lacks[0].decode().lower()}' command"
            )
        return codec.WORDS[word]

    def claim(self, queue: str, worker: str, want: int, held: int) -> Claims:
        return self._claimed(
            queue, self._redis.run_script("claim", queue, codec.claim_args(worker, want, held), worker)
        )

    def _claimed(self, queue: str, answer: Reply) -> Claims:
        word = Word(answer[0].decode())
        if word is Word.OK:
            return Claims(word, codec.read_claims(queue, answer[1:]))
        flat = answer[1:]
        held = tuple(Claim(queue, flat[i].decode(), int(flat[i + 1]), b"") for i in range(0, len(flat), 2))
        return Claims(word, held)

    def renew(self, queue: str, workers: Sequence[str], lease_ms: int) -> Renewal:
        words, *marks = self._redis.run_script("renew", queue, [lease_ms, *workers], each=workers)
        triples = [(marks[i].decode(), marks[i + 1].decode(), int(marks[i + 2])) for i in range(0, len(marks), 3)]
        return Renewal(tuple(codec.read_words(words)), tuple(triples))

    def _run_settling(self, queue: str, worker: str, build: Callable[[int], list[Command]], again: bool) -> list[Reply]:
        """Run `build(again)`. `again` is 1 if an earlier try or call may already have recorded the outcomes."""
        again = again or (queue, worker) in self._unsure
        try:
            replies = self._redis.write(lambda sent_again: build(int(again or sent_again)))
        except StoreError:
            # If one script of a pipeline fails, the others still run.
            self._unsure.add((queue, worker))
            raise
        self._unsure.discard((queue, worker))
        return replies

    def _count_fenced(self, queue: str, words: Sequence[Word]) -> None:
        """Count stale outcomes. A script cannot, because it also rejects harmless duplicates of a resent call."""
        stale = words.count(Word.STALE)
        if stale:
            # This fails at maxmemory or if the counter is damaged. The worker logs the event anyway.
            with suppress(StoreError, InternalError):
                self._redis.run(("HINCRBY", self._keys.of(queue, "meta"), "fenced", stale))

    def exchange(
        self, queue: str, worker: str, outcomes: Sequence[Outcome], want: int, held: int, *, again: bool = False
    ) -> Exchange:
        calls = codec.outcome_calls(outcomes, gates=self.meets_gates)

        def build(flag: int) -> list[Command]:
            return self._exchange_commands(queue, worker, calls, want, held, flag)

        replies = self._run_settling(queue, worker, build, again) if calls or want > 0 else []
        answer = self._exchanged(queue, calls, replies, want)
        if answer.claimed.word is Word.HELD and calls:
            # The script cache was flushed, so the claim ran before the outcomes were recorded.
            answer = answer._replace(claimed=self.claim(queue, worker, want, held))
        return answer

    def exchange_ahead(
        self, queue: str, worker: str, outcomes: Sequence[Outcome], want: int, held: int
    ) -> SentAhead[Exchange] | None:
        if (queue, worker) in self._unsure:
            return None
        calls = codec.outcome_calls(outcomes, gates=self.meets_gates)
        return self._redis.write_ahead(
            self._exchange_commands(queue, worker, calls, want, held, 0),
            lambda replies: self._exchanged(queue, calls, replies, want),
            lambda: self.exchange(queue, worker, outcomes, want, held, again=True),
        )

    def _exchange_commands(
        self, queue: str, worker: str, calls: Sequence[codec.OutcomeCall], want: int, held: int, flag: int
    ) -> list[Command]:
        commands = [self._redis.script_call(name, queue, [flag, *argv], worker) for name, _, argv in calls]
        if want > 0:
            commands.append(self._redis.script_call("claim", queue, codec.claim_args(worker, want, held), worker))
        return commands

    def _exchanged(
        self, queue: str, calls: Sequence[codec.OutcomeCall], replies: Sequence[Reply], want: int
    ) -> Exchange:
        """Decode the replies of an exchange."""
        found = {
            place: word
            for (_, places, _), reply in zip(calls, replies, strict=False)
            for place, word in zip(places, codec.read_words(reply), strict=True)
        }
        words = tuple(found[place] for place in range(len(found)))
        self._count_fenced(queue, words)
        return Exchange(words, self._claimed(queue, replies[-1]) if want > 0 else Claims(Word.OK))

    def promote(self, queue: str, limit: int = PROMOTE_LIMIT) -> Promoted:
        argv = [limit, self._limits.remember_ms, self._limits.batch_keep_ms]
        _, moved, first, now, overdue = self._redis.run_script("promote", queue, argv)
        promoted = Promoted(int(moved), int(first) - int(now) / 1000 if first else None)
        return promoted.with_overdue(tuple(map(codec.text, overdue)))

    def expedite(self, queue: str, ids: Sequence[str]) -> list[Word]:
        # The script rewrites rows, which may be large, so each call carries only a few.
        replies = (self._redis.run_script("expedite", queue, part) for part in chunked(ids, len, 32))
        return [word for reply in replies for word in codec.read_words(reply)]

    def expire(self, queue: str, ids: Sequence[str]) -> list[Word]:
        argv = (expired_error(SYSTEM.now_us() // 1000), RECHECK_MS, WALK)
        return [
            word
            for part in chunked(ids, len)
            for word in codec.read_words(self._redis.run_script("expire", queue, [*argv, *part]))
        ]

    def seal(self, queue: str, worker: str, expected_ms: int | None = None) -> Sealed:
        expected: Arg = "" if expected_ms is None else expected_ms
        answer = self._redis.run_script("seal", queue, [worker, expected], worker)
        # Any of these jobs may hold a permit, so they must go through the gated scripts.
        RedisStore.meets_gates = True
        claims = tuple(claim._replace(gated=True) for claim in codec.read_claims(queue, answer[1:]))
        return Sealed(Word(answer[0].decode()), claims)

    def reap(self, queue: str, worker: str, outcomes: Sequence[Lost]) -> int:
        left = 0
        for chunk in list(chunked(outcomes, codec.error_bytes)) or [[]]:
            left = int(
                self._redis.run_script(
                    codec.script_name("reap", chunk, gates=self.meets_gates),
                    queue,
                    [worker, *(arg for out in chunk for arg in codec.lost_args(out))],
                    worker,
                )
            )
        return left

    def admit(self, queue: str, worker: str, admissions: Sequence[Admission], *, again: bool = False) -> list[Word]:
        RedisStore.meets_gates = True
        words: list[Word] = []
        for chunk in chunked(admissions, lambda one: sum(len(gate.name) + 60 for gate in one.gates)):
            argv = [
                arg
                for claim, doors in chunk
                for arg in (claim.id, claim.token, "\n".join(map(codec.gate_terms, doors)))
            ]

            def build(flag: int, argv: Sequence[Arg] = tuple(argv)) -> list[Command]:
                return [self._redis.script_call("admit", queue, [flag, *argv], worker)]

            words += codec.read_words(self._run_settling(queue, worker, build, again)[0])
        return words

    def checkpoint(self, queue: str, worker: str, claim: Claim, sequence: int, data: bytes) -> Word:
        reply = self._redis.run_script("checkpoint", queue, [claim.id, claim.token, worker, sequence, data], worker)
        return codec.read_words(reply)[0]

    def trip(self, queue: str, gate: str, for_ms: int) -> None:
        self._turn("trip", queue, gate, for_ms)

    def mend(self, queue: str, gate: str) -> None:
        self._turn("mend", queue, gate)

    def _walks(self, queue: str, ids: Sequence[str]) -> Iterator[list[str]]:
        """Split ids into chunks that are cheap to remove from the pending list, which is scanned once per id."""
        if not ids:
            return
        length = int(self._query(queue, ("LLEN", self._keys.of(queue, "pending")))[0])
        most = max(1, WALK // max(1, length))
        for chunk in chunked(ids, len):
            for at in range(0, len(chunk), most):
                yield chunk[at : at + most]

    def cancel(self, queue: str, ids: Sequence[str]) -> list[Word]:
        return [
            word
            for part in self._walks(queue, ids)
            for word in codec.read_words(self._redis.run_script("cancel", queue, part))
        ]

    def requeue(self, queue: str, ids: Sequence[str]) -> list[Word]:
        return join_results(
            [codec.read_requeued(part, self._redis.run_script("requeue", queue, part)) for part in chunked(ids, len)]
        )

    def purge(self, queue: str, state: State, ids: Sequence[str]) -> int:
        if state not in (State.PENDING, State.DELAYED, State.COMPLETED, State.DEAD):
            return 0
        parts = self._walks(queue, ids) if state is State.PENDING else chunked(ids, len)
        return sum(int(self._redis.run_script("purge", queue, [state.value, *part])) for part in parts)

    def pause(self, queue: str) -> None:
        self._turn("pause", queue)

    def resume(self, queue: str) -> None:
        self._turn("resume", queue)

    def begin(self, queue: str, batch: NewBatch) -> Word:
        argv: list[Arg] = [batch.id, orjson.dumps(batch.name), batch.on_complete, batch.on_success]
        self._redis.run(("SADD", self._keys.top("queues"), queue))
        return codec.read_words(self._redis.run_script("begin", queue, argv))[0]

    def conclude(self, queue: str, batch_id: str) -> Word:
        answer = self._redis.run_script("conclude", queue, [batch_id])
        if answer[0] == b"damaged":
            raise self._damaged_batch(queue, batch_id)
        return codec.read_words(answer)[0]

    def workflows(self) -> WorkflowStore:
        return RedisWorkflows(self._redis, self._keys, self._query, self.now_ms)

    def _turn(self, name: str, queue: str, *args: Arg) -> None:
        """Run an operator's command under a sequence number, so a late duplicate cannot undo a newer command."""
        while True:
            turn = self._query(queue, ("HGET", self._keys.of(queue, "meta"), "turn"))[0]
            if self._redis.run_script(name, queue, [*args, b"0" if turn is None else turn])[0] == b"ok":
                return

    def wake_waiter(self, queues: Sequence[str]) -> Waiter:
        return self._redis.waiter([self._keys.of(queue, "wake") for queue in queues], takes_one=True)

    def standing_claim(self, queue: str) -> RedisStandingClaim:
        return self._redis.standing_claim(
            self._keys.of(queue, "wake"),
            lambda worker, want, fresh_ms: self._redis.script_call(
                "claim", queue, [*codec.claim_args(worker, want, 0), fresh_ms], worker
            ),
            lambda reply: None if reply[0] == b"asleep" else self._claimed(queue, reply),
        )

    def timer_waiter(self, queues: Sequence[str]) -> Waiter:
        return self._redis.waiter([self._keys.of(queue, "timer") for queue in queues], takes_one=False)

    def forget(self, queue: str) -> None:
        """Delete the keys of a temporary queue whose jobs have all finished."""
        self._redis.run(
            ("DEL", *(self._keys.of(queue, name) for name in sorted(QUEUE_KEYS))),
            ("SREM", self._keys.top("queues"), queue),
        )

    def publish(self, master: str, status: dict[str, Any], ttl_ms: int) -> None:
        key = self._keys.top(f"master:{master}")
        if not status:
            self._redis.run(("DEL", key), ("ZREM", self._keys.top("masters"), master))
            return
        until = self.now_ms() + ttl_ms
        # At maxmemory the status is not published, and the work continues.
        with suppress(StoreFull):
            self._redis.run(
                ("SET", key, orjson.dumps(status), "PX", ttl_ms),
                ("ZADD", self._keys.top("masters"), until, master),
                ("ZREMRANGEBYSCORE", self._keys.top("masters"), "-inf", until - ttl_ms),
            )

    def before_fork(self) -> None:
        """Load the workers' scripts once, so that every child inherits them."""
        for name in ("register", "claim", *(name for name, _, _ in codec.OUTCOMES.values())):
            shipped(name)
        commands()
