"""Prints the milliseconds from each shim's deadline until its unit has no process.

The arguments are pairs of a shim's socket and its unit's cgroup. The agent must be stopped, so that no deadline moves.
"""

import json
import os
import select
import socket
import sys
import time

# Time for a shim to read an extension that the agent sent just before it was stopped.
SETTLE = 0.2
TIMEOUT = 20


def deadline(path: str) -> int:
    with socket.socket(socket.AF_UNIX) as shim:
        shim.settimeout(TIMEOUT)
        shim.connect(path)
        shim.sendall(b'"status"\n')
        return int(json.loads(shim.makefile().readline())["status"]["deadline"])


def populated(events: int) -> bool:
    try:
        return b"populated 1" in os.pread(events, 100, 0)
    except OSError:
        # systemd has removed the cgroup.
        return False


time.sleep(SETTLE)
units = {}
for path, cgroup in zip(sys.argv[1::2], sys.argv[2::2]):
    units[os.open(f"{cgroup}/cgroup.events", os.O_RDONLY)] = deadline(path)
if not all(map(populated, units)):
    sys.exit("a unit ended before the measurement began")

give_up = time.monotonic() + TIMEOUT
while units:
    if time.monotonic() > give_up:
        sys.exit(f"{len(units)} units still have processes after {TIMEOUT} s")
    # The kernel reports a change of cgroup.events as an exceptional condition, but may delay that by 10 ms.
    select.select([], [], list(units), 0.002)
    for events in [events for events in units if not populated(events)]:
        print((time.clock_gettime_ns(time.CLOCK_BOOTTIME) - units.pop(events)) / 1e6)
