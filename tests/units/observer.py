"""Prints a line whenever a unit has processes on two hosts at once.

Each argument is the path of a unit's cgroup, with {} for the host.
"""

import sys
import time

HOSTS = ("m1", "m2", "m3")
INTERVAL = 0.01


def populated(cgroup: str) -> bool:
    try:
        with open(f"{cgroup}/cgroup.events") as events:
            return "populated 1" in events.read()
    except OSError:
        return False


reported = set()
while True:
    for pattern in sys.argv[1:]:
        hosts = tuple(host for host in HOSTS if populated(pattern.format(host)))
        # The unit may have moved between two reads, so read the first host again.
        if len(hosts) > 1 and populated(pattern.format(hosts[0])) and (pattern, hosts) not in reported:
            reported.add((pattern, hosts))
            print(time.strftime("%T"), pattern.rsplit("/", 1)[1], "runs on", " and ".join(hosts), flush=True)
    time.sleep(INTERVAL)
