"""Holds leases and moves a server with a client generated from the OpenAPI document.

Every response is also validated against the document. tests/it/http_clients.rs sets up the cluster and the client.
"""

import importlib
import json
import os
import re
import time
from pathlib import Path

import httpx
from jsonschema import Draft202012Validator
from leaseward_client import AuthenticatedClient, models
from leaseward_client.api.leases import (
    acquire_lease,
    get_lease,
    keep_lease_alive,
    release_lease,
)
from leaseward_client.api.operations import get_operation
from leaseward_client.api.policy import get_policy, put_policy
from leaseward_client.api.servers import get_server, move_server, put_server

DOCUMENT = json.loads(Path("openapi.json").read_text())
URL = os.environ["NODES"]


def validate(response):
    request = response.request
    path = request.url.raw_path.decode().split("?")[0]
    paths = DOCUMENT["paths"]
    # As OpenAPI specifies, a route without parameters goes before one with parameters.
    matches = [item for route, item in paths.items() if re.fullmatch(re.sub("{.*?}", "[^/]+", route), path)]
    [item] = [paths[path]] if path in paths else matches
    responses = item[request.method.lower()]["responses"]
    status = str(response.status_code)
    declared = responses[status] if response.is_success else responses.get(status, responses["default"])
    assert response.headers["Leaseward-Revision"].isdigit()
    if not response.read():
        assert "content" not in declared, request
        return
    media_type = response.headers["Content-Type"].split(";")[0]
    assert media_type in declared["content"], (request, media_type)
    if media_type.endswith("json"):
        schema = declared["content"][media_type]["schema"] | {"components": DOCUMENT["components"]}
        Draft202012Validator(schema).validate(response.json())


def connect(token):
    return AuthenticatedClient(URL, token, timeout=60, httpx_args={"event_hooks": {"response": [validate]}})


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def hold(client, name):
    request = models.AcquireLease(holder="generated", ttl="1m")
    assert acquire_lease.sync(name, client=connect("wrong"), body=request).status == 401
    lease = acquire_lease.sync(name, client=client, body=request)
    assert lease.name == name
    assert acquire_lease.sync(name, client=client, body=request).code == "LW0202"
    renewal = models.KeepAlive(name=name, token=lease.token)
    assert keep_lease_alive.sync(client=client, body=renewal).remaining
    assert release_lease.sync_detailed(name, client=client, token=lease.token).status_code == 204
    assert keep_lease_alive.sync(client=client, body=renewal).status == 409
    assert get_lease.sync(name, client=client, wait="10m", after=lease.modified).status == 404


def move(client):
    spec = models.ServerFile(command=["/bin/sleep", "600"], candidates=["n1", "m2"])
    assert isinstance(put_server.sync("pay", client=client, body=spec, dry_run=True), models.Prediction)
    assert put_server.sync("pay", client=client, body=spec).name == "pay"
    until(lambda: get_server.sync("pay", client=client).phase == "running")
    assert move_server.sync("pay", client=client, to="m2", dry_run=True).servers
    assert get_server.sync("pay", client=client).machine == "n1"
    operation = move_server.sync("pay", client=client, to="m2")
    until(lambda: get_operation.sync(operation.id, client=client).phase == "done")
    assert get_server.sync("pay", client=client).machine == "m2"
    return operation.id


def tell_predictions_from_results(client):
    policy = get_policy.sync(client=client)
    assert isinstance(put_policy.sync(client=client, body=policy, dry_run=True), models.Prediction)
    assert isinstance(put_policy.sync(client=client, body=policy), models.Policy)


def read_everything(client, operation_id):
    """Calls every GET route. The server, lease, timer, service, receiver, key, token and set are all named `pay`."""
    lease = acquire_lease.sync("pay", client=client, body=models.AcquireLease(holder="generated", ttl="10m"))
    http = client.get_httpx_client()
    http.put("/v1/timers/pay", json={"every": "1h", "command": ["/bin/true"]}).raise_for_status()
    http.post("/v1/timers/pay/run").raise_for_status()
    until(lambda: http.get("/v1/timers/pay/logs").is_success)
    http.put("/v1/receivers/pay", json={"command": ["/bin/true"]}).raise_for_status()
    http.put("/v1/kv/key?key=pay", json={"value": "1"}).raise_for_status()
    service = {"candidates": ["pay"], "activate": ["/bin/true"], "deactivate": ["/bin/true"]}
    http.put("/v1/services/pay", json=service).raise_for_status()
    digest = http.get("/v1/configs/pay/versions").json()["items"][0]["manifest"]
    values = {"n": 1, "from": 1, "kind": "server", "machine": "m2", "down": "m2", "path": "file", "digest": digest}
    by_tag = {"machines": "m2", "sessions": lease.session, "operations": operation_id}
    for route, item in DOCUMENT["paths"].items():
        for method, operation in item.items():
            [tag] = operation["tags"]
            module = importlib.import_module(f"leaseward_client.api.{tag.replace('-', '_')}.{operation['operationId']}")
            if method != "get":
                continue
            required = [parameter for parameter in operation.get("parameters", []) if parameter["required"]]
            arguments = {one["name"]: values.get(one["name"], by_tag.get(tag, "pay")) for one in required}
            keywords = {name + "_" * (name in ("set", "from")): value for name, value in arguments.items()}
            response = module.sync_detailed(client=client, **keywords)
            assert str(response.status_code.value) in operation["responses"], (route, response.content)
            refused = anonymous.get(route.format(**arguments)).status_code == 401
            assert refused == bool(operation["security"]), route


anonymous = httpx.Client(base_url=URL, timeout=60)
admin = connect(Path("admin.token").read_text().strip())
hold(admin, "job")
hold(connect(Path("nightly.token").read_text().strip()), "batch/generated")
tell_predictions_from_results(admin)
read_everything(admin, move(admin))
