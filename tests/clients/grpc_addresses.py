"""Calls every address in one target, as gRPC's C library builds it. It reads etcdctl's variables."""

import os
from pathlib import Path
from urllib.parse import urlsplit

import grpc

urls = [urlsplit(endpoint) for endpoint in os.environ["ETCDCTL_ENDPOINTS"].split(",")]
target = "ipv4:" + ",".join(url.netloc for url in urls)
options = [("grpc.lb_policy_name", "round_robin")]
if ca := os.environ.get("ETCDCTL_CACERT"):
    # The library cannot take a certificate's name from a list of addresses.
    options += [("grpc.ssl_target_name_override", str(urls[0].hostname)), ("grpc.default_authority", target[5:])]
    channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(Path(ca).read_bytes()), options)
else:
    channel = grpc.insecure_channel(target, options)
secret = os.environ.get("ETCDCTL_USER", "").partition(":")[2]
metadata = [("token", secret)] if secret else []

# The later calls on a connection take their headers from its compression table.
KEY = b"\x0a\x06/app/k"
for digit in range(10):
    value = b"value%d" % digit
    channel.unary_unary("/etcdserverpb.KV/Put")(KEY + b"\x12\x06" + value, timeout=30, metadata=metadata)
    assert value in channel.unary_unary("/etcdserverpb.KV/Range")(KEY, timeout=30, metadata=metadata)
