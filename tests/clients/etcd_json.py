"""Tests the server in ETCDCTL_ENDPOINTS with etcd3gw, over JSON without tokens. It also passes against etcd."""

import os
from urllib.parse import urlsplit

import etcd3gw

endpoints = os.environ["ETCDCTL_ENDPOINTS"].split(",")
url = urlsplit(endpoints[-1])
client = etcd3gw.Etcd3Client(url.hostname, url.port, api_path="/v3/", timeout=30)

assert sorted(member["clientURLs"][0] for member in client.members()) == sorted(endpoints)
start = int(client.status()["header"]["revision"])
events, cancel = client.watch_prefix("/app/json/", start_revision=start)
assert client.create("/app/json/a", "1")
assert not client.create("/app/json/a", "2")
assert client.replace("/app/json/a", "1", "3")
assert not client.replace("/app/json/a", "1", "4")

lease = client.lease(50)
client.put("/app/json/b", "held", lease=lease)
assert [value for value, _ in client.get_prefix("/app/json/", sort_order="descend")] == [b"held", b"3"]
assert (lease.refresh(), lease.keys()) == (50, [b"/app/json/b"])
lease.revoke()
assert (lease.ttl(), client.get("/app/json/b")) == (-1, [])
assert [next(events)["kv"]["value"] for _ in range(3)] == [b"1", b"3", b"held"]
assert next(events)["type"] == "DELETE"
cancel()

first, second = client.lock("json", ttl=50), client.lock("json", ttl=50)
assert first.acquire()
assert not second.acquire()
assert first.release()
assert second.acquire()
assert client.delete("/app/json/a")
assert not client.delete("/app/json/a")
