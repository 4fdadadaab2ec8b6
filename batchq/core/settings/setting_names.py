"""The settings as keyword arguments, so that type checkers report a misspelt name. A test compares it with Settings."""

from collections.abc import Mapping, Sequence
from os import PathLike
from typing import Literal, TypedDict

from batchq.core.util.durations import Duration

Size = str | int
Path = str | PathLike[str]
Queues = str | Sequence[str | tuple[str, int]] | Mapping[str, int]


class SettingArguments(TypedDict, total=False):
    processes: int | str
    concurrency: int
    threads: bool
    queues: Queues
    dedicated: Mapping[str, Mapping[str, int]] | Literal["none"] | None
    app: str | None
    timeout: Duration | None
    grace: Duration
    keep_worker: bool
    max_attempts: int | Literal["unlimited"]
    max_crashes: int
    max_lost: int
    unknown_grace: Duration
    min_schedule_interval: Duration | None
    strict_order: bool
    preload: bool
    uvloop: bool
    boot_timeout: Duration
    shutdown_timeout: Duration
    max_jobs: int | None
    max_rss: Size | None
    max_rss_hard: Size | None
    pid_file: Path | None
    log_level: str
    log_format: str
    metrics_port: int | None
    metrics_host: str
    debug: bool
    result_keep: Duration
    result_max: Size
    dead_keep: Duration
    dead_limit: int | None
    history: Literal["full", "minimal", "off"]
    history_keep: Duration
    history_size: Size
    release: str | None
    job_id_ttl: Duration
    remember: Duration
    max_payload: Size
    blobs: Path | None
    max_pending: int | Queues
    when_full: Duration
    enqueue_timeout: Duration
    idempotency_ttl: Duration
    mark_ttl: Duration
    eager: bool
    eager_raises: bool
    prefix: str
    enqueue_confirm: str
    socket_timeout: Duration
    spool: Path
    durability: str
    fallback: bool | None
    fallback_ephemeral: bool
    accept_eviction: bool
    forward_confirm: str
    ordered: bool
    lease: Duration
    sweep: Duration
    watchdog: Duration
