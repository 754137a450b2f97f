"""Reduce the output of `docker-compose config` and a request to an agent to one form, so that they can be compared."""

import json
import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from node.base.notation.quantities import parse_duration
from node.base.notation.signal_names import signal_name
from scheduler.overcommit.relief import DEFAULT_LIMIT_BYTES
from tests.references import read_parts, write_reference

HERE = Path(__file__).with_name("reference")
FILES = HERE / "compose.txt"
UNDERSTOOD = HERE / "compose.json"
REFUSED = "refused"
Table = dict[str, Any]


def write_part(text: str, directory: Path) -> None:
    """Write a test case's Compose file and its accompanying files."""
    first, *others = re.split(r"(?m)^--- ", text)
    (directory / "compose.yaml").write_text(first)
    for name, _, content in (other.partition("\n") for other in others):
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(content.rstrip("\n") + "\n")


def of_compose(directory: Path, options: str) -> Table | str:
    """Parse the file with the real Compose, in a minimal environment."""
    environment = {"PATH": os.environ["PATH"], "HOME": "/root"}
    command = ["docker-compose", "--file", "compose.yaml", *options.split(), "config", "--format", "json"]
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    if result.returncode:
        return REFUSED
    services = _without_doubled_dollars(json.loads(result.stdout))["services"]
    return {name: _clean(_of_config(service)) for name, service in services.items()}


def _without_doubled_dollars(value: Any) -> Any:
    return json.loads(json.dumps(value).replace("$$", "$"))


def _of_config(service: Table) -> Table:
    limits = service.get("deploy", {}).get("resources", {}).get("limits", {})
    check = service.get("healthcheck", {})
    return {
        "image": service["image"],
        "runs": [*(service.get("entrypoint") or ["ENTRYPOINT"]),
                 *(service.get("command") or ([] if service.get("entrypoint") else ["CMD"]))],
        "env": {name: value for name, value in service.get("environment", {}).items() if value is not None},
        "ports": [f"{port.get('published', '')}:{port['target']}/{port['protocol']}"
                  for port in service.get("ports", ())],
        "volumes": [f"{volume['source']}:{volume['target']}{':ro' * volume.get('read_only', False)}"
                    for volume in service.get("volumes", ())],
        "memory": int(service.get("mem_limit") or limits.get("memory") or 0),
        "cpu": round(1000 * float(service.get("cpus") or limits.get("cpus") or 0)),
        "shm": int(service.get("shm_size", 0)),
        "pids": service.get("pids_limit"),
        "rlimits": {name: [ulimit["soft"], ulimit["hard"]] if isinstance(ulimit, dict) else [ulimit, ulimit]
                    for name, ulimit in service.get("ulimits", {}).items()},
        "replicas": service.get("deploy", {}).get("replicas") or service.get("scale"),
        "hosts": service.get("extra_hosts"),
        **{name: service.get(name) for name in ("user", "working_dir", "hostname", "init", "read_only")},
        "after": [*service.get("depends_on", ()), *(link.partition(":")[0] for link in service.get("links", ()))],
        "always": service.get("restart") in ("always", "unless-stopped"),
        "stop": [signal_name(service.get("stop_signal", "")), _seconds(service.get("stop_grace_period", "10s"))],
        **{name: service.get(name) for name in ("tty", "stdin_open", "group_add")},
        "sysctls": sorted(f"{name}={value}" for name, value in service.get("sysctls", {}).items()),
        **_check_of(check),
    }  # fmt: skip


def _check_of(check: Table) -> Table:
    kind, *words = check.get("test") or [""]
    if check.get("disable") or kind == "NONE":
        return {"images_check": {"off": True}}
    if not kind:
        return {"images_check": {f"{name}_s": _seconds(check[name]) for name in DOCKER_CHECK_DEFAULTS if name in check}}
    times = (_seconds(check.get(name, usual)) for name, usual in DOCKER_CHECK_DEFAULTS.items())
    return {"check": [[*({"CMD-SHELL": ["sh", "-c"], "CMD": []}[kind]), *words], *times]}


DOCKER_CHECK_DEFAULTS = {"interval": "30s", "timeout": "30s", "start_period": "0s"}


def _seconds(text: str) -> float:
    return parse_duration(text)


def of_request(body: Mapping[str, Any]) -> Table:
    """Return the comparable form of a service's deployment request."""
    parts: dict[str, Table] = {
        name: body.get(name) or {} for name in ("networking", "files", "limits", "life", "limit")
    }
    check = parts["life"].get("health")
    memory_limit = parts["limit"].get("memory_bytes")
    argv = body.get("argv") or ["ENTRYPOINT", *(body.get("arguments") or ["CMD"])]
    return _clean({
        "image": body["image"],
        "runs": argv,
        "env": body.get("env"),
        "ports": [f"{port.get('host_port', '')}:{port['port']}/{port.get('protocol', 'tcp')}"
                  for port in parts["networking"].get("publish", ())],
        "volumes": [f"{volume['name']}:{volume['target']}{':ro' * volume.get('read_only', False)}"
                    for volume in parts["files"].get("volumes", ())],
        "memory": 0 if memory_limit == DEFAULT_LIMIT_BYTES else memory_limit or body.get("memory_bytes"),
        "cpu": parts["limit"].get("cpu_milli"),
        "shm": parts["files"].get("shm_bytes"),
        "pids": body.get("pids_max"),
        "rlimits": {rlimit["name"]: [rlimit["soft"], rlimit.get("hard", rlimit["soft"])]
                    for rlimit in parts["limits"].get("rlimits", ())},
        "replicas": body.get("replicas"),
        "hosts": parts["networking"].get("hosts"),
        "user": body.get("security", {}).get("user"),
        "working_dir": body.get("script", {}).get("directory"),
        "hostname": parts["networking"].get("hostname"),
        "init": parts["life"].get("init"),
        "read_only": parts["files"].get("read_only_root"),
        "tty": parts["life"].get("terminal"),
        "stdin_open": parts["life"].get("stdin_open"),
        "group_add": body.get("security", {}).get("groups"),
        "sysctls": sorted(parts["networking"].get("sysctls", ())),
        "images_check": parts["life"].get("image_health"),
        "always": not body.get("deploy", {}).get("may_complete"),
        "stop": [parts["life"].get("stop_signal", ""), body.get("stop_grace_s")],
        "check": check and [check["command"], check["interval_s"], check["timeout_s"], check["start_period_s"]],
    })  # fmt: skip


def _clean(table: Table) -> Table:
    return {name: value for name, value in table.items() if value}


def record_compose_reference(directory: Path) -> None:
    """Record how the real Compose interprets each file."""
    understood = {}
    for number, (title, (options, text)) in enumerate(read_parts(FILES).items()):
        case_dir = directory / f"{number}"
        case_dir.mkdir(parents=True)
        write_part(text, case_dir)
        understood[title] = of_compose(case_dir, options)
    version = subprocess.check_output(["docker-compose", "version", "--short"], text=True).strip()
    write_reference(UNDERSTOOD, f"Docker Compose {version}", understood)
