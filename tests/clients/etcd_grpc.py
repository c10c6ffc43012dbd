"""Tests a server with python-etcd3, over gRPC. It reads etcdctl's variables, and also passes against etcd."""

import os
import queue
from urllib.parse import urlsplit

import etcd3

endpoints = os.environ["ETCDCTL_ENDPOINTS"].split(",")
url = urlsplit(endpoints[-1])
user, _, password = os.environ.get("ETCDCTL_USER", "").partition(":")
ca = os.environ.get("ETCDCTL_CACERT")
client = etcd3.client(url.hostname, url.port, ca_cert=ca, user=user or None, password=password or None, timeout=30)

client.put("/app/grpc/b", b"\x00\xff")
assert client.status().leader.client_urls[0] in endpoints
assert client.put_if_not_exists("/app/grpc/a", "1")
assert not client.put_if_not_exists("/app/grpc/a", "2")
assert client.replace("/app/grpc/a", "1", "3")
assert not client.replace("/app/grpc/a", "1", "4")
assert [value for value, _ in client.get_prefix("/app/grpc/", sort_order="descend")] == [b"\x00\xff", b"3"]

# Both watches share one stream.
one, every = queue.Queue(), queue.Queue()
watch = client.add_watch_callback("/app/grpc/a", one.put)
client.add_watch_prefix_callback("/app/grpc/", every.put, prev_kv=True)
ops = client.transactions
puts = [ops.put("/app/grpc/a", "5"), ops.put("/app/grpc/b", "6")]
assert client.transaction([ops.version("/app/grpc/a") == 2], [ops.txn([], puts, [])], [])[0]
assert [event.value for event in one.get(timeout=30).events] == [b"5"]
assert [event.prev_value for event in every.get(timeout=30).events] == [b"3", b"\x00\xff"]
client.cancel_watch(watch)

lease = client.lease(50, lease_id=1234)
client.put("/app/grpc/held", "1", lease=lease)
assert isinstance(every.get(timeout=30).events[0], etcd3.events.PutEvent)
assert (lease.id, lease.granted_ttl, list(lease.keys)) == (1234, 50, [b"/app/grpc/held"])
assert [renewal.TTL for renewal in lease.refresh()] == [50]
lease.revoke()
assert isinstance(every.get(timeout=30).events[0], etcd3.events.DeleteEvent)
assert (lease.remaining_ttl, lease.refresh()[0].TTL) == (-1, 0)

# The library keeps its locks below /locks/.
with client.lock("grpc", ttl=50) as lock:
    assert lock.is_acquired()
assert not lock.is_acquired()
assert client.delete_prefix("/app/grpc/").deleted == 2
