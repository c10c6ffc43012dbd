# Waits for a lease, works in short steps while it holds the lease, and releases it. See docs/how-to/leases.md.
#
# Usage: python3 hold.py LEASE TTL_SECONDS STEPS
# Set NODES to the API URLs. With TLS, also set LEASEWARD_TOKEN_FILE and SSL_CERT_FILE.
# Exits with 75 if the lease is lost, and with 76 if it cannot be acquired.
# Needs Linux. Give each of your own steps a timeout of STEP_SECONDS.

import json
import os
import sys
import time
from collections import deque
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

STEP_SECONDS = 1
NODES = deque(os.environ["NODES"].split())
HEADERS = {"Content-Type": "application/json"}
if token_file := os.environ.get("LEASEWARD_TOKEN_FILE"):
    HEADERS["Authorization"] = "Bearer " + Path(token_file).read_text().strip()


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def call(timeout: float, method: str, path: str, body: object = None) -> tuple[int, Any, float]:
    """Tries each node once. Returns the status, the body and the time before the request."""
    data = None if body is None else json.dumps(body).encode()
    for _ in range(len(NODES)):
        request = Request(f"{NODES[0]}/v1/{path}", data, HEADERS, method=method)
        sent = now()
        try:
            try:
                response = urlopen(request, timeout=timeout)
            except HTTPError as refusal:
                response = refusal
            with response:
                if response.status < 500:
                    return response.status, json.loads(response.read() or "{}"), sent
        except (OSError, HTTPException, ValueError) as error:
            print(f"{NODES[0]}: {error}", file=sys.stderr)
        NODES.rotate(-1)
    return 503, {}, 0


def hold(lease: str, ttl: int, steps: int) -> int:
    acquire = {"holder": f"{os.uname().nodename}-{os.getpid()}", "ttl": f"{ttl}s", "wait": "30s"}
    while True:
        status, body, _ = call(35, "PUT", f"leases/{lease}", acquire)
        if status == 200:
            break
        if body.get("code") != "LW0202":  # LW0202: the lease is still held, so wait again.
            print(f"cannot acquire {lease}: {status} {body}", file=sys.stderr)
            return 76
    token = body["token"]
    deadline = renew_at = 0.0

    for step in range(1, steps + 1):
        if now() >= renew_at:
            status, _, sent = call(2, "POST", "leases:keepalive", {"name": lease, "token": token})
            if status == 200:
                deadline, renew_at = sent + ttl * 0.99, sent + ttl / 4
            elif status in (409, 410):
                deadline = 0
        if now() + STEP_SECONDS >= deadline:
            print(f"lost {lease}", file=sys.stderr)
            return 75
        # Replace these two lines with one step of your work.
        print(f"step {step}, token {token}", flush=True)
        time.sleep(0.2)

    call(2, "DELETE", f"leases/{lease}?token={token}")
    return 0


if __name__ == "__main__":
    sys.exit(hold(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
