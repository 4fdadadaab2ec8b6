"""A webhook receiver that runs in a thread, records requests and responds according to their path."""

import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple


class ReceivedRequest(NamedTuple):
    """One request."""

    path: str
    headers: dict[str, str]
    body: bytes
    #: The arrival time on the monotonic clock.
    at: float
    #: The number of requests in progress on this path, including this one.
    at_once: int
    connection: int


class Receiver:
    """POST /status/CODE returns that status, ?name=value sets a response header, and /slow/SECONDS waits.

    With a request header `x-echo: N`, the response is N spaces, the path, the query and the request's headers.
    """

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        self.got: list[ReceivedRequest] = []
        self._lock = threading.Lock()
        self._in_progress: dict[str, int] = {}
        self._closed = threading.Event()
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self) -> None:
                receiver._post(self)

            def log_message(self, *args: Any) -> None: ...

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._scheme = "https" if tls else "http"
        if tls:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self._server.daemon_threads = True
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()

    @property
    def url(self) -> str:
        return f"{self._scheme}://127.0.0.1:{self._server.server_port}"

    def _post(self, request: Any) -> None:
        path, _, query = request.path.partition("?")
        with self._lock:
            now = self._in_progress[path] = self._in_progress.get(path, 0) + 1
        body = request.rfile.read(int(request.headers["content-length"]))
        headers = {name.lower(): value for name, value in request.headers.items()}
        with self._lock:
            self.got.append(ReceivedRequest(path, headers, body, time.monotonic(), now, request.client_address[1]))
        kind, _, value = path[1:].partition("/")
        if kind == "slow" and self._closed.wait(float(value)):
            request.close_connection = True
            return
        with self._lock:
            self._in_progress[path] -= 1
        request.send_response(int(value) if kind == "status" else 200)
        for line in filter(None, query.split("&")):
            name, _, text = line.partition("=")
            request.send_header(name, text)
        answer = json.dumps({"said": "x" * 2000 if kind == "long" else path}).encode()
        if "x-echo" in headers:
            answer = " ".join([" " * int(headers["x-echo"]) + request.path, *headers.values()]).encode()
        if value == "204":
            answer = b""
        request.send_header("content-length", str(len(answer)))
        request.end_headers()
        request.wfile.write(answer)

    def close(self) -> None:
        self._closed.set()
        self._server.shutdown()
        self._server.server_close()
