"""An SMTP server on loopback that records its messages, and can refuse a recipient."""

import email
import threading
from contextlib import contextmanager
from socketserver import StreamRequestHandler, ThreadingTCPServer


class _Conversation(StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"220 ready\r\n")
        for line in self.rfile:
            self.wfile.write(self.answer(line.decode().lower()) + b"\r\n")

    def answer(self, command):
        if command.startswith("rcpt") and any(address in command for address in self.server.refused):
            return b"450 mailbox busy"
        if command.startswith("quit"):
            return b"221 bye"
        if command.startswith("data"):
            self.wfile.write(b"354 continue\r\n")
            content = b""
            while (line := self.rfile.readline()) not in (b".\r\n", b""):
                content += line
            self.server.messages.append(email.message_from_bytes(content))
        return b"250 ok"


class _Server(ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 32

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Conversation)
        self.port = self.server_address[1]
        self.messages = []
        self.refused = ()


@contextmanager
def mail_server():
    with _Server() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
