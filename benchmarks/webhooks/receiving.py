"""The last case of `webhooks.py`: the CPU time of receiving an event, in the ingress and in a Starlette view."""

import argparse
import asyncio
import hmac
import importlib.util
import json
import os
import socket
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import aiohttp
import psutil
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from support import rig

SENDERS = 20
#: The events in one server's turn.
TURN = 1000
SECRET, PATH = "benchmark-secret", "/q/default/event"
SOURCES = f'[[source]]\nsignature = "github"\nsecrets = ["{SECRET}"]\n'
#: About 2 KB.
BODY = json.dumps({f"field_{n}": "x" * 24 for n in range(50)}).encode()
KEPT_HEADERS = ("content-type", "user-agent", "x-github-event", "x-github-delivery")
INGRESS, CELERY, NO_QUEUE = "batchq ingress", "Starlette and Celery", "Starlette alone"


def signature_of(body: bytes) -> str:
    return f"sha256={hmac.digest(SECRET.encode(), body, 'sha256').hex()}"


def view(enqueue: Callable[[str, dict[str, str]], str] = lambda body, headers: "") -> Starlette:
    async def receive(request: Request) -> Response:
        body = await request.body()
        if not hmac.compare_digest(request.headers["x-hub-signature-256"], signature_of(body)):
            return Response(status_code=401)
        return JSONResponse({"id": enqueue(body.decode(), {name: request.headers[name] for name in KEPT_HEADERS})}, 202)

    return Starlette(routes=[Route(PATH, receive, methods=["POST"])])


def celery_view() -> Starlette:
    """`delay` blocks the event loop, which takes less CPU time than a thread. There is no result backend."""
    from celery import Celery

    @Celery(broker=os.environ["BATCHQ_URL"]).task
    def event(body: str, headers: dict[str, str]) -> None: ...

    return view(lambda body, headers: event.delay(body, headers).id)


async def send(port: int, events: int) -> None:
    common = {"content-type": "application/json", "x-github-event": "push", "x-hub-signature-256": signature_of(BODY)}
    numbers = iter(range(events))

    async def sender(session: aiohttp.ClientSession) -> None:
        for _ in numbers:
            async with session.post(PATH, data=BODY, headers={"x-github-delivery": str(uuid.uuid4())}) as response:
                if (await response.json()).get("spooled"):
                    raise RuntimeError("An event did not reach Redis.")

    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}", headers=common, raise_for_status=True) as session:
        await asyncio.gather(*(sender(session) for _ in range(SENDERS)))


@contextmanager
def serving(name: str, url: str) -> Iterator[Callable[[int], float]]:
    """Start a server. Yield a function that sends it events, and returns the CPU seconds that it and Redis used."""
    port = rig.free_port()
    with tempfile.TemporaryDirectory() as folder:
        sources = Path(folder, "sources.toml")
        sources.write_text(SOURCES)
        uvicorn = ["uvicorn", "--no-access-log", "--log-level", "warning", "--factory"]
        command = {
            INGRESS: ["batchq", "ingress", "--sources", str(sources)],
            CELERY: [*uvicorn, "webhooks.receiving:celery_view"],
            NO_QUEUE: [*uvicorn, "webhooks.receiving:view"],
        }[name]
        server = psutil.Popen(
            [sys.executable, "-m", *command, "--port", str(port)],
            cwd=rig.ROOT,
            env=os.environ | {"BATCHQ_URL": url, "BATCHQ_SPOOL": f"{folder}/spool", "BATCHQ_APP": "webhooks.hooks:app"},
            stderr=subprocess.DEVNULL,
        )

        def cpu_s_for(events: int) -> float:
            before_s = rig.cpu_s(server) + rig.redis_cpu_s(url)
            asyncio.run(send(port, events))
            return rig.cpu_s(server) + rig.redis_cpu_s(url) - before_s

        try:
            rig.wait_until(lambda: is_listening(port), f"{name} listens", look_s=0.05)
            asyncio.run(send(port, 5 * SENDERS))
            yield cpu_s_for
        finally:
            server.terminate()
            server.wait()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def cpu_us(names: list[str], url: str, events: int) -> dict[str, float]:
    """Return each server's CPU time per event. They take turns, so that a change in the machine's speed affects all."""
    with ExitStack() as stack:
        servers = {name: stack.enter_context(serving(name, url)) for name in names}
        used_s = dict.fromkeys(names, 0.0)
        for sent in range(0, events, TURN):
            for name, cpu_s_for in servers.items():
                used_s[name] += cpu_s_for(min(TURN, events - sent))
    return {name: 1e6 * seconds / events for name, seconds in used_s.items()}


def measure(args: argparse.Namespace, new_url: Callable[[], str]) -> None:
    names = [INGRESS, NO_QUEUE]
    if importlib.util.find_spec("celery"):
        names.append(CELERY)
    else:
        print(f"LEFT OUT: {CELERY}: celery is not installed", file=sys.stderr, flush=True)
    # uvicorn makes this choice in each of the servers.
    parser = "httptools" if importlib.util.find_spec("httptools") else "h11"
    rounds = [cpu_us(names, new_url(), args.jobs) for _ in range(args.repeat)]
    for name in names:
        cells = [f"CPU {rig.middle(one[name] for one in rounds):.0f} us, with Redis"]
        if CELERY in names:
            cells.append(f"{rig.middle(one[name] / one[CELERY] for one in rounds):.2f} x the view with Celery")
        rig.row("redis", f"{name}: {parser}", *cells)
