"""Convert the output of `sacct --json` and `kubectl get pods|nodes -o json` to CSV tables.

This module handles only the structure of the documents. The readers for Slurm jobs, pods and nodes interpret the
resulting columns. The formats are defined by Slurm's OpenAPI data parsers and by the Kubernetes core/v1 API.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Iterable, Mapping
from math import ceil
from typing import Any

import msgspec

from scheduler.text_encoding import check_json_depth

MIB = 1 << 20
JOBS = ("JobIDRaw", "User", "Account", "Partition", "Submit", "Start", "ElapsedRaw", "TimelimitRaw", "AllocCPUS",
        "ReqCPUS", "AllocTRES", "Eligible")  # fmt: skip
PODS = ("name", "cpu_milli", "memory_mib", "num_gpu", "gpu_milli", "creation_time", "deletion_time")
NODES = ("sn", "cpu_milli", "memory_mib", "gpu", "model")
UNSIMULATED = {
    "Node": ("taints",),
    "Pod": ("nodeSelector", "affinity", "topologySpreadConstraints", "priority", "resourceClaims"),
}
_SCALES = {"": 1.0, "m": 1e-3, "n": 1e-9, "u": 1e-6, **{unit: 1000.0 ** (1 + at) for at, unit in enumerate("kMGTPE")},
           **{f"{unit}i": 1024.0 ** (1 + at) for at, unit in enumerate("KMGTPE")}}  # fmt: skip
_QUANTITY = re.compile(r"([+-]?[\d.]+(?:[eE][+-]?\d+)?)([a-zA-Z]{0,2})", re.ASCII)

Row = Iterable[object]


def as_table(text: str, assume: Callable[[str], None] = lambda _text: None) -> str | None:
    """Convert a JSON document to CSV text, or return None if it is not a list of Slurm jobs, pods or nodes.

    `assume` receives a note for each field that affects scheduling but is not simulated.

    Raises ValueError if the text is not valid JSON or an item is malformed.
    """
    check_json_depth(text)
    try:
        document = msgspec.json.decode(text)
    except msgspec.DecodeError as error:
        raise ValueError(f"invalid or truncated JSON: {error}") from None
    if not isinstance(document, dict):
        return None
    if isinstance(document.get("jobs"), list) and all(_is_job(each) for each in document["jobs"]):
        return _table(JOBS, _job_row, document["jobs"])
    items = document.get("items", [document])
    for kind, names, row in (("Pod", PODS, _pod_row), ("Node", NODES, _node_row)):
        if isinstance(items, list) and items and all(_is_kind(kind, each) for each in items):
            table = _table(names, row, [each for each in items if kind == "Pod" or not _is_cordoned(each)])
            for note in _notes(kind, items):
                assume(note)
            return table
    return None


def _is_cordoned(node: Mapping[str, Any]) -> bool:
    return isinstance(node.get("spec"), dict) and bool(node["spec"].get("unschedulable"))


def _notes(kind: str, items: list[Any]) -> Iterable[str]:
    """Describe the fields of Kubernetes objects that the table omits although they affect placement."""
    specs = [each["spec"] for each in items if isinstance(each.get("spec"), dict)]
    if kind == "Node" and (count := sum(map(_is_cordoned, items))):
        yield f"{count} cordoned nodes are left out"
    for field in UNSIMULATED[kind]:
        if count := sum(bool(spec.get(field)) for spec in specs):
            yield f"{field} of {count} {kind.lower()}s is ignored"
    if kind == "Node" and any("pods" in each["status"]["allocatable"] for each in items):
        yield "the maximum number of pods per node is ignored"
    owners = (str((each.get("metadata") or {}).get("ownerReferences")) for each in items if kind == "Pod")
    if count := sum("'DaemonSet'" in each for each in owners):
        yield f"{count} DaemonSet pods are placed like other pods, although each added node would run its own"


def _is_kind(kind: str, item: object) -> bool:
    if not isinstance(item, dict) or item.get("kind", kind) != kind:
        return False
    part, field = ("spec", "containers") if kind == "Pod" else ("status", "allocatable")
    return isinstance(item.get(part), dict) and field in item[part]


def _table(names: Row, row: Callable[[Mapping[str, Any]], Row], items: Iterable[Mapping[str, Any]]) -> str:
    out = io.StringIO()
    writer = csv.writer(out, lineterminator="\n")
    writer.writerow(names)
    for number, item in enumerate(items, 1):
        try:
            writer.writerow(row(item))
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise ValueError(f"item {number} is malformed: {error}") from None
    return out.getvalue()


# --- Slurm


def _is_job(job: object) -> bool:
    return isinstance(job, dict) and "job_id" in job and isinstance(job.get("time"), dict)


def _job_row(job: Mapping[str, Any]) -> Row:
    time, tres = job["time"], job.get("tres") or {}
    allocated = {
        "/".join(filter(None, (each.get("type"), each.get("name")))): int(float(each.get("count") or 0))
        for each in tres.get("allocated") or ()
    }
    requested_cpus = _number((job.get("required") or {}).get("CPUs"))
    times = (_number(time.get(name)) for name in ("submission", "start", "elapsed", "limit"))
    names = (job.get(name) or "" for name in ("user", "account", "partition"))
    resources = ",".join(f"{name}={count}" for name, count in allocated.items())
    eligible = _number(time.get("eligible"))
    return (_number(job["job_id"]), *names, *times, allocated.get("cpu", 0), requested_cpus or 0, resources, eligible)


def _number(value: object) -> object:
    """Return a number from Slurm's JSON, or "" if the number is unset or infinite.

    Newer Slurm versions wrap numbers in an object with `set` and `infinite` flags.
    """
    if isinstance(value, dict):
        value = value.get("number") if value.get("set") and not value.get("infinite") else None
    return "" if value is None else int(value) if isinstance(value, float) and value.is_integer() else value


# --- Kubernetes


def _pod_row(pod: Mapping[str, Any]) -> Row:
    spec, status, meta = pod["spec"], pod.get("status") or {}, pod.get("metadata") or {}
    totals = {
        name: sum(_container_request(each, name) for each in spec["containers"]) for name in ("cpu", "memory", "gpu")
    }
    for name in totals:
        sidecars = peak = 0.0
        for container in spec.get("initContainers") or ():
            request = _container_request(container, name)
            peak = max(peak, sidecars + request)
            sidecars += request if container.get("restartPolicy") == "Always" else 0
        totals[name] = max(peak, totals[name] + sidecars) + _amount(spec.get("overhead") or {}, name)
    gpus = ceil(totals["gpu"])
    amounts = (ceil(totals["cpu"] * 1000), ceil(totals["memory"] / MIB), gpus, 1000 if gpus else 0)
    created = meta.get("creationTimestamp") or status.get("startTime") or ""
    return (meta.get("name", ""), *amounts, created, _end_time(meta, status))


def _container_request(container: Mapping[str, Any], name: str) -> float:
    """Return a container's request for a resource, or its limit if it has no request."""
    resources = container.get("resources") or {}
    return _amount({**(resources.get("limits") or {}), **(resources.get("requests") or {})}, name)


def _end_time(meta: Mapping[str, Any], status: Mapping[str, Any]) -> str:
    if status.get("phase") not in ("Succeeded", "Failed"):
        return str(meta.get("deletionTimestamp") or "")
    states = (each.get("state") or {} for each in status.get("containerStatuses") or ())
    return max((str((each.get("terminated") or {}).get("finishedAt") or "") for each in states), default="")


def _node_row(node: Mapping[str, Any]) -> Row:
    allocatable, meta = node["status"]["allocatable"], node.get("metadata") or {}
    amounts = (
        int(_amount(allocatable, "cpu") * 1000),
        int(_amount(allocatable, "memory") / MIB),
        int(_amount(allocatable, "gpu")),
    )
    return (meta.get("name", ""), *amounts, (meta.get("labels") or {}).get("nvidia.com/gpu.product", ""))


def _amount(amounts: Mapping[str, object], name: str) -> float:
    """Return the amount of a resource.

    For "gpu", sum all extended resources whose names end in `/gpu`, such as `nvidia.com/gpu`.
    """
    matches: Callable[[str], bool] = (lambda each: each.endswith("/gpu")) if name == "gpu" else name.__eq__
    return sum(_quantity(str(value)) for each, value in amounts.items() if matches(each))


def _quantity(text: str) -> float:
    match = _QUANTITY.fullmatch(text.strip())
    if match is None or match[2] not in _SCALES:
        raise ValueError(f"{text[:30]!r} is not a quantity such as 500m or 2Gi")
    return float(match[1]) * _SCALES[match[2]]
