"""A webhook receiver for tests. Usage: receiver.py PORT [CERTIFICATE KEY]

Appends each request to the file `received`, and responds with the status in the file `status`. A body with the
word `poison` always gets 400, and 429 asks for a pause of three seconds.
"""

import hmac
import json
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        status = int(Path("status").read_text() or 503)
        if b"poison" in body:
            status = 400
        signature = "sha256=" + hmac.new(b"hunter2", body, "sha256").hexdigest()
        request = {
            "status": status,
            "at": time.monotonic(),
            "via": self.headers["Via"],
            "path": self.path,
            "id": self.headers["Leaseward-Event-Id"],
            "authorization": self.headers["Authorization"],
            "is_signed": self.headers["Leaseward-Signature"] == signature,
            "body": json.loads(body),
        }
        with open("received", "a") as received:
            received.write(json.dumps(request) + "\n")
        self.send_response(status)
        if status == 429:
            self.send_header("Retry-After", "3")
        self.end_headers()


TCPServer.allow_reuse_address = True
server = TCPServer(("127.0.0.1", int(sys.argv[1])), Handler)
if sys.argv[2:]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*sys.argv[2:])
    server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
