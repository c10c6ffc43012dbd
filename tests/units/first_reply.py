"""Prints "ready", and then the Unix time in milliseconds of the first HTTP reply that another host sends.

The arguments are the floating address and the name of the host that has it now. Each host replies with its name.
"""

import http.client
import sys
import time

# A request to a machine without power gets no reply, so each attempt must be short.
ATTEMPT = 0.05
TIMEOUT = 60

address, old_host = sys.argv[1:]
print("ready", flush=True)
give_up = time.monotonic() + TIMEOUT
while time.monotonic() < give_up:
    connection = http.client.HTTPConnection(address, timeout=ATTEMPT)
    try:
        connection.request("GET", "/")
        reply = connection.getresponse()
        if reply.status == 200 and reply.read().decode().strip() != old_host:
            print(time.time_ns() // 1_000_000)
            sys.exit()
    except (OSError, http.client.HTTPException):
        pass
    finally:
        connection.close()
    time.sleep(0.01)
sys.exit(f"no reply from another host within {TIMEOUT} s")
