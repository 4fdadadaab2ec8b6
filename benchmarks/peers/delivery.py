"""The POST that the other queues' jobs make: with aiohttp in an event loop, and with httpx in threads and greenlets.

Connections are reused. A failure raises ValueError, which every adapter retries. Each environment has only one of the
two clients, so they are imported on first use.
"""

from collections import defaultdict
from functools import cache
from typing import Any

#: Concurrent deliveries in each process.
CONCURRENCY = 100

#: Idle httpx clients by URL. Each has one connection, because httpx's pool is slow with many.
_idle: defaultdict[str, list[Any]] = defaultdict(list)


@cache
def session() -> Any:
    """Return this process's aiohttp session."""
    import aiohttp

    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), cookie_jar=aiohttp.DummyCookieJar())


async def apost(job: dict[str, Any]) -> None:
    import aiohttp

    try:
        async with session().post(job["url"], json={"n": job["number"]}) as response:
            await response.read()
            response.raise_for_status()
    except aiohttp.ClientError as error:
        raise ValueError(str(error)) from error


def post(job: dict[str, Any]) -> None:
    import httpx

    idle = _idle[job["url"]]
    try:
        client = idle.pop()
    except IndexError:
        # The receiver has no TLS, and loading certificates would take 30 ms per client.
        client = httpx.Client(timeout=60, trust_env=False, verify=False)
    try:
        client.post(job["url"], json={"n": job["number"]}).raise_for_status()
    except httpx.HTTPError as error:
        raise ValueError(str(error)) from error
    finally:
        idle.append(client)
