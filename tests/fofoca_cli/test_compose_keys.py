"""Every key of the Compose specification is honoured, reported as ignored, or refused.

`tools/list-compose-keys` generated the list of keys from the specification's JSON schema of June 2026. A key is
honoured if adding it changes the translation of the file.
"""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from fofoca_cli.compose.outline import Outline
from fofoca_cli.compose.service import read_compose
from fofoca_cli.support.exit_codes import CommandError

KEYS = (Path(__file__).parents[1] / "end_to_end/docker/reference/compose-keys.txt").read_text().split()
GROUPS = {key for key in KEYS for other in KEYS if other.startswith(f"{key}.")}
"""Keys that contain other keys, through which they are tested."""
NO_EFFECT = {
    "version": "obsolete, and without effect in Compose",
    "services.*.depends_on.*.required": "matters only if the dependency is disabled, as the conformance tests show",
    "services.*.profiles": "only selects services, as the conformance tests show",
    "configs.*.name": "only names an external config",
    "secrets.*.name": "only names an external secret",
    "services.*.deploy.resources.reservations.devices.[].driver": "the nodes determine the driver of their GPUs",
    "services.*.gpus.[].driver": "the nodes determine the driver of their GPUs",
    "services.*.gpus.[].capabilities": "a task gets whole GPUs",
}
VALUES: dict[str, Any] = {
    "pull_policy": "missing",
    "name": "other", "path": "other.yaml", "mode": "global", "condition": "service_healthy", "required": "false",
    "restart": "always", "restart_policy.condition": "none", "constraints": ["node.hostname == a"], "format": "raw",
    "env_file.[].path": "variables", "environment": ["A=b"], "capabilities": ["gpu"],
    "configs.*.environment": "PATH", "secrets.*.environment": "PATH", "file": "variables", "extra_hosts": ["a=b"],
    "extends.file": "other.yaml", "extends.service": "base", "links": ["peer:alias"], "aliases": ["alias"],
    "network_mode": "none", "ports.[].mode": "host", "protocol": "udp", "sysctls": ["net.a=1"], "type": "tmpfs",
    "secrets.[].mode": "0400", "secrets.[].source": "other", "configs.[].source": "other", "driver": "other",
    "create_host_path": "false", "hostname": "other", "container_name": "other", "volumes.*.external.name": "other",
    "external": "true", "disable": "true", "read_only": "true", "init": "true", "tty": "true", "stdin_open": "true",
    "internal": "true", "mem_limit": "64m", "mem_reservation": "64m", "memory": "64m", "cpu_shares": "512",
    "profiles": ["debug"], "volumes.[].target": "/other", "host_ip": "127.0.0.1", "propagation": "rshared",
}  # fmt: skip
"""A valid value for each key, by the longest matching end of its path. Other keys get "7"."""
SIBLINGS: dict[str, dict[str, Any]] = {
    "services.*": {"image": "x"},
    "services.*.configs.[]": {"source": "main"},
    "services.*.secrets.[]": {"source": "main"},
    "services.*.ports.[]": {"target": "80"},
    "services.*.volumes.[]": {"source": "main", "target": "/d"},
    "services.*.ulimits.*": {"soft": "1", "hard": "9"},
    "services.*.env_file.[]": {"path": "quoted"},
    "services.*.gpus.[]": {"count": "1"},
    "services.*.healthcheck": {"test": "true"},
    "services.*.deploy.resources.reservations.devices.[]": {"count": "1", "capabilities": ["gpu"]},
}
"""The keys that a table needs in order to be valid."""
CONTEXT: dict[str, dict[str, Any]] = {
    "services.*.volumes.[].bind": {"source": "./absent"},
    "services.*.volumes.[].tmpfs": {"type": "tmpfs", "source": ""},
    "services.*.volumes.[].type": {"source": ""},
    "services.*.env_file.[].required": {"path": "absent"},
    "services.*.extends.file": {"service": "base"},
    "services.*.deploy.resources.reservations.devices.[].capabilities": {"capabilities": []},
}
"""Other values that the siblings of a key need."""


def document(key: str, *, with_key: bool) -> dict[str, Any]:
    """Return a file in which the service `main` uses the objects called `main`, with or without the key."""
    section = key.partition(".")[0]
    sources = {"main": {"file": "quoted"}, "other": {"file": "variables"}}
    root: dict[str, Any] = {
        "services": {"main": {"image": "x"}, "peer": {"image": "x"}, "base": {"image": "x", "user": "1"}},
        **{name: json.loads(json.dumps(sources)) for name in ("configs", "secrets")},
    }
    if section in ("configs", "secrets", "networks", "volumes"):
        root["services"]["main"][section] = ["main:/d" if section == "volumes" else "main"]
    *steps, last = key.split(".")
    table: Any = root
    for position, step in enumerate(steps):
        name = step if step != "*" else "peer" if steps[position - 1] == "depends_on" else "main"
        inner: Any = [] if steps[position + 1 : position + 2] == ["[]"] else {}
        if step == "[]":
            table.append(inner)
        table = inner if step == "[]" else table.setdefault(name, inner)
        if isinstance(table, dict):
            table |= SIBLINGS.get(".".join(steps[: position + 1]), {})
            table |= CONTEXT.get(".".join([*steps, last][: position + 2]), {})
    if with_key:
        if last in ("content", "environment") and section in ("configs", "secrets"):
            del table["file"]
        table[last] = VALUES.get(
            max((suffix for suffix in VALUES if f".{key}".endswith(f".{suffix}")), key=len, default=""), "7"
        )
    return root


def translate(path: Path, content: dict[str, Any]) -> object:
    path.write_text(json.dumps(content))
    try:
        services = [read_compose([str(path)], name) for name in ("main", "peer")]
        return services, Outline([str(path)], "").services
    except (CommandError, OSError) as error:
        return str(error)


def test_every_key_is_honoured_reported_or_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], agent: Any
) -> None:
    (tmp_path / "variables").write_text("A=b\n")
    (tmp_path / "quoted").write_text('A="c"\n')
    (tmp_path / "quoted").chmod(0o644)
    (tmp_path / "other.yaml").write_text("services: {base: {image: x, user: '2'}}")
    file = tmp_path / "compose.yaml"
    unaccounted = {}
    for key in sorted(set(KEYS) - GROUPS - NO_EFFECT.keys()):
        before = translate(file, document(key, with_key=False))
        capsys.readouterr()
        after = translate(file, document(key, with_key=True))
        message = (after if isinstance(after, str) else capsys.readouterr().err).replace(str(tmp_path), "")
        is_named = not set(re.findall(r"\w+", message)).isdisjoint(key.removeprefix("services.").split("."))
        is_refused = isinstance(after, str) and "does not match" not in after and is_named
        if not (is_refused or (not isinstance(after, str) and (after != before or is_named))):
            unaccounted[key] = message
    assert unaccounted == {}
