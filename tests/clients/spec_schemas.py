"""Checks the spec schemas with a real validator. Arguments: the repository and the leaseward binary."""

import json
import re
import subprocess
import sys
import textwrap
import tomllib
from pathlib import Path

from jsonschema import Draft7Validator

ROOT, BINARY = Path(sys.argv[1]), sys.argv[2]
KINDS = ["server", "service", "timer", "set", "notify", "policy"]
# These keys mark the manual's other TOML: settings, Cargo manifests and template variables.
OTHER = {"node", "machine", "cluster", "leasing", "etcd", "backup", "remote", "dependencies", "leaseward", "port", "timing"}
GOOD = [
    ("server", "stop_grace = 0\nstart_timeout = '1 min 1.5s'\nlimits.memory_mib = '2GiB'"),
    ("server", "ocf = { agent = 'a:b', params = { port = 80, tls = true } }"),
    ("set", "quota = '100MB'\nrollout.canaries = 1"),
    ("set", ""),
    ("policy", "config_bytes_max = '1GB'\nmax_ttl = '1h'"),
]
BAD = [(kind, "unknown = 1") for kind in KINDS] + [
    ("server", "command = 'true'"),
    ("server", "stop_grace = 5"),
    ("server", "stop_grace = 'soon'"),
    ("server", "weight = -1"),
    ("server", "check.type = 'udp'"),
    ("server", "check = { type = 'tcp', adress = 'a:1' }"),
    ("server", "vips = [{}]"),
    ("server", "hooks.prestart.command = ['/bin/true']"),
    ("server", "hooks.pre_start.command = '/bin/true'"),
    ("service", "candidates = ['a']"),
    ("timer", "misfire = 'never'"),
    ("set", "scan_each = '5'"),
    ("set", "quota = '100M'"),
    ("set", "rollout.canary = 1"),
    ("notify", "format = 'xml'"),
    ("notify", "events = ['nothing']"),
    ("policy", "version = 1"),
]


def errors(kind, text):
    return [error.message for error in VALIDATORS[kind].iter_errors(tomllib.loads(text))]


def leaseward(*arguments):
    done = subprocess.run([BINARY, "validate", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done


VALIDATORS = {kind: Draft7Validator(json.loads(leaseward("--schema", kind).stdout)) for kind in KINDS}
for validator in VALIDATORS.values():
    Draft7Validator.check_schema(validator.schema)
    for key, schema in validator.schema["properties"].items():
        assert {"description", "type"} <= schema.keys(), (key, schema)
for kind, text in GOOD:
    assert not errors(kind, text), (text, errors(kind, text))
for kind, text in BAD:
    assert errors(kind, text), (kind, text)

exported = (ROOT / "crates/leaseward-cli/tests/cli/every-key.txt").read_text()
for path, text in re.findall(r"^== (\S+)\n(.*?)(?=^== |\Z)", exported, re.DOTALL | re.MULTILINE):
    kind = next(kind for kind in KINDS if path.startswith(kind))
    assert not errors(kind, text), (path, errors(kind, text))

examples = list(ROOT.glob("config/examples/**/*.toml"))
for path in examples:
    kind = leaseward("-f", path).stderr.split()[-2].replace("receiver", "notify")
    assert not errors(kind, path.read_text()), (path, errors(kind, path.read_text()))

blocks = 0
for page in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]:
    for text in map(textwrap.dedent, re.findall(r"```toml\n(.*?)```", page.read_text(), re.DOTALL)):
        if OTHER.isdisjoint(tomllib.loads(text)):
            assert any(not errors(kind, text) for kind in KINDS), (page, text)
            blocks += 1
assert len(examples) > 10 and blocks > 20, (examples, blocks)
