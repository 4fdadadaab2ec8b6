"""A tenant's endpoint for service.py. It prints each webhook as a line of JSON. Usage: python receiver.py PORT"""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        # A real receiver checks the signature, and ignores a webhook-id that it has seen before.
        headers = {name.lower(): value for name, value in self.headers.items() if name.lower().startswith("webhook-")}
        print(json.dumps({"path": self.path, "headers": headers, "body": body}), flush=True)
        self.send_response(204)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


if __name__ == "__main__":
    HTTPServer(("127.0.0.1", int(sys.argv[1])), Receiver).serve_forever()
