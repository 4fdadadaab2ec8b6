"""Checks the Redis server's version and configuration."""

from __future__ import annotations

from batchq.core.store import Concern, StoreInfo
from batchq.errors import QueueUnavailable, StoreDenied, StoreVersion
from batchq.stores.redis.base import RedisBase

#: The oldest supported server version.
MIN_VERSION = (7, 0)


class RedisDiagnostics(RedisBase):
    def info(self) -> StoreInfo:
        """Raises StoreVersion for a server that is too old."""
        fields = self._fields("server")
        if fields is None:
            self.ping()
            return StoreInfo(f"{self._redis.scheme}://{self._links.where}", "redis", "unknown")
        version = fields.get("redis_version", "0")
        if tuple(int(part) for part in version.split(".")[:2]) < MIN_VERSION:
            raise StoreVersion(
                f"redis at {self._links.where}: expected version 7.0 or newer, found {version}; upgrade the server, "
                "or use another one"
            )
        name = f"valkey {fields['valkey_version']}" if "valkey_version" in fields else f"redis {version}"
        return StoreInfo(f"{self._redis.scheme}://{self._links.where}", "redis", name)

    def check_enqueue_confirm(self) -> None:
        """Raise ConfigError if the server does not support the `enqueue_confirm` setting."""
        self._redis.check_confirmation()

    def warnings(self) -> list[str]:
        out: list[str] = []
        memory, persistence = self._fields("memory"), self._fields("persistence")
        if memory is None or persistence is None:
            return [
                *out,
                "INFO is forbidden or disabled, so version, eviction and persistence were not checked (+info)",
            ]
        policy = memory.get("maxmemory_policy", "noeviction")
        if policy != "noeviction":
            text = f"maxmemory-policy is {policy}: the server can evict jobs when it is full; set it to noeviction"
            out.append(Concern(text, grave=True))
        limit, used = (int(memory.get(name, 0)) for name in ("maxmemory", "used_memory"))
        if limit and used > limit * 0.9:
            out.append(f"{used * 100 // limit}% of maxmemory is in use: enqueues are refused when it is full")
        if persistence.get("aof_enabled", "0") == "0":
            saves = self._saves()
            if saves is None:
                out.append(
                    "appendonly is off, and CONFIG GET is forbidden to this user: snapshot settings were not checked "
                    "(+config|get)"
                )
            elif not saves:
                text = "the server saves nothing (appendonly no, save ''): a restart loses all jobs"
                out.append(Concern(text, grave=True))
            else:
                out.append(
                    f"the server only saves snapshots (save {saves}): a crash loses all changes since the last one"
                )
        return out

    def _fields(self, section: str) -> dict[str, str] | None:
        """Return a section of INFO, or None if the command is forbidden, removed or refused."""
        try:
            text = self._redis.run(("INFO", section))[0]
        except QueueUnavailable:
            return None
        except StoreDenied as error:
            if "NOPERM" not in str(error) and "unknown command" not in str(error):
                raise
            return None
        return dict(line.split(":", 1) for line in text.decode().splitlines() if ":" in line)

    def _saves(self) -> str | None:
        """Return the `save` setting, or None if CONFIG is not available."""
        try:
            flat = self._redis.run(("CONFIG", "GET", "save"))[0]
        except (StoreDenied, QueueUnavailable):
            # NOPERM, or a service that has disabled the command.
            return None
        return flat[1].decode() if len(flat) > 1 else ""
