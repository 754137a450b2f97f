"""Fill a lab of the current code with every kind of object, every job option and every field of a setting.

The values come from the simulation's generator, so most new options and fields need no change here. If the agent
refuses all generated values, add one to `OPTION_EXAMPLES` or `SETTING_EXAMPLES`.
"""

import copy
import json
import random
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, reduce
from itertools import count, islice
from operator import getitem
from pathlib import Path
from typing import Any

import msgspec
from msgspec import inspect

from fofoca.routes import API
from fofoca.transport.agents import Agents
from node.api.workloads.service_routes import ServiceBody
from node.base.errors import ApiProblem
from node.ledger.protocol import Content
from scheduler.core.records import SERVICES, read_jobs, read_table
from scheduler.migrations.settings import read_settings
from scheduler.model.cluster_version import CURRENT, VersionTooLow
from scheduler.model.errors import InvalidSpec
from scheduler.model.options import OPTIONS, SERVICE_OPTIONS
from scheduler.model.service import ServiceEntry
from scheduler.model.setting_checks import check_setting
from scheduler.model.settings import FIELD_VERSIONS, KINDS
from scheduler.model.used_options import used_options
from tests.end_to_end.command_line import CommandLine, eventually
from tests.simulation.workload import vocabulary
from tests.simulation.workload.plan import NOW
from tests.simulation.workload.values import Values, type_info, without_none
from tests.upgrade.objects import SITE, SLEEP, SMALL
from tests.waiting import HANG_S

Body = dict[str, Any]
DRAWS = 30
GREET = "echo hello; exec sleep 100000"
PROJECT = f"""
services:
  db: {{image: busybox, command: [sh, -c, "{GREET}"], cpus: 0.05, mem_limit: 16m, stop_grace_period: 0s}}
"""
BASE_SETTINGS: dict[str, Body] = {
    "partition/main": {"default": True, "constraints": ["!ssd"], "priority": 1},
    "partition/urgent": {"time_limit_default_s": 60},
    "qos/high": {},
    "account/physics": {"qos": ["high", "normal"]},
    "account/optics": {},
    "licence/matlab": {"count": 5},
    "reservation/course": {"nodes": ["n1"], "start_unix_s": 4e9, "end_unix_s": 4.1e9, "users": ["lab"]},
}
"""The settings to which the generated values refer."""
OPTION_EXAMPLES: list[Body] = [
    {"argv": [], "script": {"text": "#!/bin/sh\ntrue\n"}},
    {"argv": [], "arguments": ["true"]},
    {
        "argv": [],
        "script": {"text": "#!/bin/sh\ntrue\n"},
        "queueing": {"exclusive": True},
        "sizing": {"memory_per": "all", "only_memory": True},
    },
    *(
        {"argv": [], "script": {"text": "#!/bin/sh\ntrue\n"}, "sizing": sizing}
        for sizing in ({"total_gpus": 1}, {"has_task_gpus": True}, {"one_thread_per_core": True})
    ),
    {"retry_memory_bytes": 1 << 30},
    {"retries": 2, "life": {"retry_exit_code": 75}},
    {"array": "0-3", "files": {"subsets": [{"first": 1, "last": 2}], "resume_reruns": True}},
    {"rows": {"columns": ["rate"], "values": [["3"], ["5"]]}},
    {
        "rows": {
            "columns": ["size"],
            "values": [["1"], ["2"]],
            "resources": {"cpu": "{size}00m", "memory": "{size}0M", "gpus": "{size}", "time": "{size}h"},
        }
    },
    {"rows": {"columns": ["size"], "values": [["1"], ["2"]], "resources": {"gpu_memory": "{size}G"}}},
    {"gpu": {"memory_bytes": 1 << 30, "type": "a100"}},
    {"array": "0-3", "max_failures": 2},
    {"array": "0-3", "network": "none", "reuse": True},
    {"cpu_milli": 1000, "limits": {"exclusive_cores": 1}},
    {"gang": {"nodes": 2, "within": "rack"}},
    {
        "gang": {
            "nodes_max": 2,
            "prefer_most_nodes": True,
            "range_is_optional": True,
            "tasks": 3,
            "tasks_per_node_max": 2,
        }
    },
    {"gang": {"gpus": 2, "tasks_per_gpu": 2, "per_gpu": {"extra": {"gpu/a100": 1}}}},
    {"life": {"health": {"http": {"port": 80, "status_min": 201, "status_max": 204}}}},
    {"life": {"warn_signal": "USR1", "warn_s": 5}, "time_limit_s": 60},
    {"notify": {"url": "https://hooks.invalid/", "mail": "ana@mail.invalid", "on": ["begin"]}},
    {"queueing": {"deadline_unix_s": 5e9, "time_min_s": 60}},
    {"argv": [], "script": {"text": "#!/bin/sh\ntrue\n", "components": [{"nodes": 1, "tasks": 1}]}},
    {"queueing": {"partitions": ["urgent", "main"]}},
    {"queueing": {"account": "physics", "qos": "high", "reservation": "course"}},
    {"files": {"artifacts": ["checkpoint"], "resume": True}},
    {"files": {"artifacts": ["checkpoint"], "checkpoint_interval_s": 60}},
    {"files": {"artifacts": ["checkpoint"], "resume": True, "checkpoint_logs": ["metrics"]}},
    {"files": {"volumes": [{"name": "own", "folder": "data/file", "target": "/file"}], "volume_files": ["/file"]}},
    {"literal_labels": True, "placement": {"labels": ["fofoca.external=abcdef"]}},
    {"networking": {"hosts": ["db=192.0.2.1"]}, "security": {"masked_paths": ["/proc/cpuinfo"]}},
]
"""Jobs with options that depend on each other. A generated option is added to the first one that allows it."""
SETTING_EXAMPLES: dict[str, Body] = {
    "power": {"enabled": False, "excluded_partitions": ["full0"]},  # Sleep needs high availability.
    "partition": {"propagate": "STACK", "mpi": "pmix", "default": False, "constraints": ["ssd"]},
    "policy": {"python_index": "https://index.invalid/"},
    "reservation": BASE_SETTINGS["reservation/course"] | {"nodes": ["n2"]},
}
"""The fields of each kind of setting that are not generated."""
EXEMPT_OPTIONS = {
    **dict.fromkeys(("script.stdin", "script.stdout", "script.stderr"), "It needs a user of the host."),
    "sizing.memory_bytes_max": "Only a home node sets it, and released code never receives any of `sizing`.",
    "script.text_at_home": "Only allocations have it.",
    "deploy.image_volumes": "It needs an image that declares a volume.",
}
"""The options that the cluster does not use, with the reasons. Release 0.6 has all that it can receive."""


def fill(fofoca: CommandLine, api: Agents, directory: Path) -> dict[str, object]:
    """Create all objects, and return the IDs that commands need."""
    for name, fields in BASE_SETTINGS.items():
        api.put(f"/v1/settings/{name}", fields)
    ids = _run_workloads(fofoca, api, directory) | _create_access(fofoca, api)
    values = Values(random.Random(0), ["n1"], ["ana"])
    values.jobs = [ids["finished"]]
    _use_job_options(api, values)
    _use_service_options(api, values)
    ids["held"] = fofoca.submit(*SMALL, "--hold", "--", "true")
    _use_settings(api, values)
    return ids


def _run_workloads(fofoca: CommandLine, api: Agents, directory: Path) -> dict[str, Any]:
    api.put_stream(API.put_file(vocabulary.DIGEST), [vocabulary.ARCHIVE], HANG_S)
    running = fofoca.submit(*SMALL, "--stop-grace", "0s", "--", "sh", "-c", GREET)
    failed = fofoca.submit(*SMALL, "--retries", 1, "--", "false")
    script = "echo hello | tee result /data/file"
    finished = fofoca.submit(*SMALL, "--artifact", "result", "--volume", "data:/data", "--", "sh", "-c", script)
    yearly = SLEEP | {"argv": ["echo", "hello"], "every": "0 0 1 1 *"}
    api.put("/v1/schedules/yearly", yearly)
    api.put("/v1/schedules/scrontab-1", yearly | {"source": "@yearly echo hello\n"})
    scheduled = int(fofoca.ok("schedule", "run", "yearly").out)
    (directory / "compose.yaml").write_text(PROJECT)
    fofoca.ok("compose", "-p", "shop", "-f", directory / "compose.yaml", "up")
    fofoca.ok("container", "create", "box", *SMALL, "--", "sh", "-c", GREET)
    fofoca.ok("container", "start", "box")
    api.post("/v1/sites", {"backend": SITE, "user": "shimoo", "application": "demo"}, wait_s=60)
    fofoca.ok("wait", finished, scheduled)
    eventually("the retry has failed", lambda: fofoca.job(failed)["state"] == "failed")
    fofoca.ok("volume", "backup", "set", "data", "--every", "never")
    return {
        "running": running,
        "failed": failed,
        "finished": finished,
        "site": SITE,
        "upload": vocabulary.DIGEST.removeprefix("sha256:"),
        "operation": api.get("/v1/operations").json()[0]["id"],
    }


def _create_access(fofoca: CommandLine, api: Agents) -> dict[str, Any]:
    fofoca.ok("secret", "create", "password", "-", stdin="word")
    fofoca.ok("registry", "allow", "registry.test")
    fofoca.ok("ingress", "set", "--nodes", "n1")
    fofoca.ok("user", "suspend", "bob")
    fofoca.ok("token", "create", "--user", "guest")
    return {"token": next(token["id"] for token in api.get("/v1/tokens").json() if token["name"] == "guest")}


def _field_info(kind: type, path: str) -> inspect.Field:
    parent = type_info(kind)
    for name in path.split("."):
        field = next(field for field in parent.fields if field.encode_name == name)
        parent = without_none(field.type)
    return field


def _variants(values: Values, base: Body, kind: type, path: str) -> Iterator[Body]:
    """Yield copies of a body with different values of one field, other than its default."""
    seen = [_field_info(kind, path).default]
    for _ in range(DRAWS):
        body = copy.deepcopy(base)
        values.set_field(body, type_info(kind), path)
        value = reduce(getitem, path.split("."), body)
        if value not in seen:
            seen.append(value)
            yield json.loads(re.sub(rf'"{re.escape(NOW)}\d+"', str(int(time.time())), json.dumps(body)))


def _is_accepted(send: Callable[[Body], object], body: Body) -> bool:
    try:
        send(body)
    except ApiProblem as problem:
        if problem.status >= 500:
            raise
        return False
    return True


@contextmanager
def _unless_too_new() -> Iterator[None]:
    """Ignore the refusal of a feature that the cluster's active version does not have yet."""
    try:
        yield
    except ApiProblem as problem:
        if problem.code != VersionTooLow.error_code:
            raise


def _use_job_options(api: Agents, values: Values) -> None:
    def submit(body: Body) -> None:
        queueing = body.get("queueing", {}) | {"hold": True}
        api.post("/v1/jobs", SLEEP | body | {"queueing": queueing})

    for example in OPTION_EXAMPLES:
        with _unless_too_new():
            submit(example)
    for path in dict.fromkeys(row.field for row in OPTIONS if row.field not in EXEMPT_OPTIONS):
        is_enum = isinstance(without_none(_field_info(ServiceBody, path).type), inspect.EnumType)
        if not is_enum and any(_has_field(example, path) for example in OPTION_EXAMPLES):
            continue
        for base in ({}, *OPTION_EXAMPLES):
            accepted = filter(partial(_is_accepted, submit), _variants(values, base, ServiceBody, path))
            if list(islice(accepted, DRAWS if is_enum else 1)):
                break


def _has_field(body: Body, path: str) -> bool:
    name, _, rest = path.partition(".")
    return name in body and (not rest or _has_field(body[name], rest))


def _use_service_options(api: Agents, values: Values) -> None:
    """Deploy services that cannot start, and the service `options` with two versions."""
    base = SLEEP | {"constraints": ["absent"]}
    numbers = count()
    for row in SERVICE_OPTIONS:
        for body in _variants(values, base, ServiceBody, row.field):
            _is_accepted(partial(api.put, f"/v1/services/option-{next(numbers)}"), body)
    for alias in ("first", "second"):
        api.put("/v1/services/options", SLEEP | {"replicas": 0, "deploy": {"aliases": [alias]}})


def _use_settings(api: Agents, values: Values) -> None:
    version = api.get("/v1/cluster/version").json()["active"]
    for kind in KINDS:
        for number, body in enumerate(_setting_bodies(values, kind, version)):
            api.put(f"/v1/settings/{_setting_name(kind, number)}", body)


def _setting_bodies(values: Values, kind: str, version: int) -> list[Body]:
    """Return a few settings that together have all fields of a kind. Some fields exclude each other."""
    fields = _setting_fields(KINDS[kind], version)
    base = {name: value for name, value in SETTING_EXAMPLES.get(kind, {}).items() if name in fields}
    is_valid = partial(_is_valid_setting, kind)
    bodies = [base]
    for field in fields:
        if field in base:
            continue
        extended = next(filter(is_valid, _variants(values, bodies[0], KINDS[kind], field)), None)
        if extended is None:
            bodies += islice(filter(is_valid, _variants(values, base, KINDS[kind], field)), 1)
        else:
            bodies[0] = extended
    return bodies


def _setting_fields(kind: type[msgspec.Struct], version: int) -> list[str]:
    return [field for field in kind.__struct_fields__ if FIELD_VERSIONS.get((kind, field), 0) <= version]


def _is_valid_setting(kind: str, body: Body) -> bool:
    fields = {name: value for name, value in body.items() if name != "constraints"}  # Only the API parses these.
    try:
        check_setting(_setting_name(kind, 0), msgspec.convert(fields, KINDS[kind]))
    except InvalidSpec:
        return False
    return True


def _setting_name(kind: str, number: int) -> str:
    if kind not in vocabulary.SETTING_NAMES:
        return f"{kind}/default"
    return f"{kind}/optics:full{number}" if kind == "association" else f"{kind}/full{number}"


def unused_features(rows: Content, version: int = CURRENT) -> set[str]:
    """Return a version's options and fields of settings that have their default everywhere in a ledger."""
    specs = [record.spec for record in read_jobs(rows)]
    for service in read_table(rows, SERVICES, ServiceEntry).values():
        specs += [version.spec for version in service.value.versions]
    unused = {row.field for row in (*OPTIONS, *SERVICE_OPTIONS) if row.since <= version} - EXEMPT_OPTIONS.keys()
    unused -= {row.field for spec in specs for row in used_options(spec)}
    unused |= {f"{name}:{field}" for name, kind in KINDS.items() for field in _setting_fields(kind, version)}
    for name, setting in read_settings(rows).items():
        kind_name = name.partition("/")[0]
        unused -= {f"{kind_name}:{field}" for field in msgspec.to_builtins(setting.value)}
    return unused - {"power:enabled"}
