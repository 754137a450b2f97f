"""Convert the output of `sacct --json` and `kubectl get pods|nodes -o json` to CSV tables.

This module handles only the structure of the documents. The readers for Slurm jobs, pods and nodes interpret the
resulting columns. The formats are defined by Slurm's OpenAPI data parsers and by the Kubernetes core/v1 API.
"""

import csv
import io
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from math import ceil
from typing import Any

import msgspec

from scheduler.model.resources import MIB
from scheduler.text_encoding import check_json_depth

JOBS = ("JobIDRaw", "User", "Account", "Partition", "Submit", "Start", "ElapsedRaw", "TimelimitRaw", "AllocCPUS",
        "ReqCPUS", "AllocTRES", "Eligible", "QOS", "End", "ReqTRES", "JobID", "Cluster", "NodeList",
        "TotalCPU")  # fmt: skip
UNSET_TIMES = (0, 0xFFFF_FFFE, 0xFFFF_FFFF)
"""The numbers with which Slurm marks an event that has not happened."""
PODS = ("name", "cpu_milli", "memory_mib", "num_gpu", "gpu_milli", "creation_time", "deletion_time")
NODES = ("sn", "cpu_milli", "memory_mib", "gpu", "model")
KNOWN = {
    "Job": re.compile(
        "job_id|user|account|partition|time|tres|required|qos(req)?|name|state|(derived_)?exit_code|cluster|group|nodes"
        "|allocation_nodes|array|association|comment|steps|flags|wckey|working_directory|std.*|submit_line|script|extra"
        "|kill_request_user|failed_node|used_gres|container|mcs|block|hold|licenses|restart_cnt"
    ),
    "Node": re.compile("unschedulable|podCIDRs?|providerID|externalID|configSource"),
    # The notes about priority and taints also cover preemptionPolicy, priorityClassName and tolerations.
    "Pod": re.compile(
        "(init|ephemeral)?[cC]ontainers|overhead|nodeName|volumes|restartPolicy|dns.*|host(name|Aliases|PID|IPC|Users)"
        "|(automountS|s)erviceAccount.*|securityContext|imagePullSecrets|terminationGracePeriodSeconds|subdomain"
        "|activeDeadlineSeconds|enableServiceLinks|shareProcessNamespace|setHostnameAsFQDN|readinessGates|hostNetwork"
        "|schedulerName|preemptionPolicy|priorityClassName|tolerations"
    ),
}
"""The fields of a job, or of an object's spec, that are either used or irrelevant. Other fields are reported."""
_DECIMAL_SCALES = {unit: 1000.0**power for power, unit in enumerate("kMGTPE", 1)}
_BINARY_SCALES = {f"{unit}i": 1024.0**power for power, unit in enumerate("KMGTPE", 1)}
_SCALES = {"": 1.0, "m": 1e-3, "n": 1e-9, "u": 1e-6, **_DECIMAL_SCALES, **_BINARY_SCALES}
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
    if isinstance(document.get("jobs"), list) and all(_is_job(job) for job in document["jobs"]):
        table = _table(JOBS, _job_row, document["jobs"])
        if unused := _unused_job_fields(document["jobs"]):
            assume(f"these fields may affect scheduling but are not simulated: {', '.join(unused)}")
        return table
    items = document.get("items", [document])
    for kind, names, row in (("Pod", PODS, _pod_row), ("Node", NODES, _node_row)):
        if isinstance(items, list) and items and all(_is_kind(kind, manifest) for manifest in items):
            table = _table(names, row, [manifest for manifest in items if kind == "Pod" or not _is_cordoned(manifest)])
            for note in _notes(kind, items):
                assume(note)
            return table
    return None


def _is_cordoned(node: Mapping[str, Any]) -> bool:
    return isinstance(node.get("spec"), dict) and bool(node["spec"].get("unschedulable"))


def _notes(kind: str, items: list[Any]) -> Iterable[str]:
    """Describe the fields of Kubernetes objects that the table omits although they affect placement."""
    specs = [manifest["spec"] for manifest in items if isinstance(manifest.get("spec"), dict)]
    if kind == "Node":
        cordoned_count = sum(map(_is_cordoned, items))
        if cordoned_count:
            yield f"{cordoned_count} cordoned nodes are left out"
    for field, count in Counter(name for spec in specs for name in _unused_fields(kind, spec)).items():
        plural = "" if count == 1 else "s"
        yield f"the field {field} of {count} {kind.lower()}{plural} is ignored"
    if kind == "Node":
        amounts = (node["status"]["allocatable"] for node in items)
    else:
        amounts = (_requested(spec) for spec in specs)
    names = sorted({name for amount in amounts for name in amount if _is_unused_resource(name, amount[name])})
    if names:
        yield f"these resources are ignored: {', '.join(names)}"
    if kind == "Node" and any("pods" in node["status"]["allocatable"] for node in items):
        yield "the maximum number of pods per node is ignored"
    owners = (str((pod.get("metadata") or {}).get("ownerReferences")) for pod in items if kind == "Pod")
    count = sum("'DaemonSet'" in owner for owner in owners)
    if count:
        yield f"{count} DaemonSet pods are placed like other pods, although each added node would run its own"


def _containers(spec: Mapping[str, Any]) -> list[Any]:
    return [*(spec.get("containers") or ()), *(spec.get("initContainers") or ())]


def _unused_fields(kind: str, spec: Mapping[str, Any]) -> Iterable[str]:
    yield from (name for name, value in spec.items() if value and not KNOWN[kind].fullmatch(name))
    if any("hostPort" in str(container.get("ports")) for container in _containers(spec)):
        yield "hostPort"
    if "persistentVolumeClaim" in str(spec.get("volumes")):
        yield "persistentVolumeClaim"


def _requested(spec: Mapping[str, Any]) -> dict[str, object]:
    return {name: amount for container in _containers(spec) for name, amount in _requests(container).items()}


def _is_unused_resource(name: str, amount: object) -> bool:
    return name not in ("cpu", "memory", "pods") and not name.endswith("/gpu") and str(amount) != "0"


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


def _unused_job_fields(jobs: Iterable[Mapping[str, Any]]) -> list[str]:
    return sorted({name for job in jobs for name in job if not KNOWN["Job"].fullmatch(name) and _is_set(job[name])})


def _is_set(value: object) -> bool:
    """Return whether a value contains anything but defaults. Slurm's `set` flag marks even a zero as set."""
    if isinstance(value, dict):
        return any(_is_set(child) for name, child in value.items() if name != "set")
    return bool(value)


def _job_row(job: Mapping[str, Any]) -> Row:
    time = job["time"]
    allocated = _resources(job, "allocated")
    requested = _resources(job, "requested") or allocated
    cells = {
        "JobIDRaw": _number(job["job_id"]),
        "JobID": f"{_number(job['job_id'])}{_pending_elements(job.get('array') or {})}",
        "User": job.get("user"),
        "Account": job.get("account"),
        "Partition": job.get("partition"),
        "QOS": job.get("qos"),
        "Cluster": job.get("cluster"),
        "NodeList": job.get("nodes"),
        "Submit": _number(time.get("submission")),
        "Eligible": _timestamp(time.get("eligible", time.get("submission"))),
        "Start": _timestamp(time.get("start")),
        "End": _timestamp(time.get("end")),
        "ElapsedRaw": _number(time.get("elapsed")),
        "TimelimitRaw": _number(time.get("limit")),
        "TotalCPU": time["total"].get("seconds", "") if isinstance(time.get("total"), dict) else "",
        "AllocCPUS": allocated.get("cpu", 0),
        "ReqCPUS": _number((job.get("required") or {}).get("CPUs")) or requested.get("cpu", 0),
        "AllocTRES": ",".join(f"{name}={count}" for name, count in allocated.items()),
        "ReqTRES": ",".join(f"{name}={count}" for name, count in requested.items()),
    }
    return [cells[column] for column in JOBS]


def _resources(job: Mapping[str, Any], kind: str) -> dict[str, int]:
    return {
        "/".join(filter(None, (entry.get("type"), entry.get("name")))): int(float(entry.get("count") or 0))
        for entry in (job.get("tres") or {}).get(kind) or ()
    }


def _pending_elements(array: Mapping[str, Any]) -> str:
    """Return the suffix of a pending array's ID, such as `_[1-9%2]`. Of a bit mask, only the size is preserved."""
    elements = array.get("task")
    if not elements:
        return ""
    if elements.startswith("0x"):
        elements = f"1-{int(elements, 16).bit_count()}"
    throttle = _number(array.get("limits", {}).get("max", {}).get("running", {}).get("tasks"))
    if throttle and "%" not in elements:
        elements += f"%{throttle}"
    return f"_[{elements}]"


def _timestamp(value: object) -> object:
    number = _number(value)
    return "" if number in UNSET_TIMES else number


def _number(value: object) -> object:
    """Return a number from Slurm's JSON, or "" if the number is unset or infinite.

    Newer Slurm versions wrap numbers in an object with `set` and `infinite` flags.
    """
    if isinstance(value, dict):
        value = value.get("number") if value.get("set") and not value.get("infinite") else None
    if value is None:
        return ""
    if isinstance(value, float) and value.is_integer():
        return int(value)
    return value


# --- Kubernetes


def _pod_row(pod: Mapping[str, Any]) -> Row:
    spec = pod["spec"]
    status = pod.get("status") or {}
    meta = pod.get("metadata") or {}
    totals = {}
    for name in ("cpu", "memory", "gpu"):
        totals[name] = sum(_container_request(container, name) for container in spec["containers"])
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
    return _amount(_requests(container), name)


def _requests(container: Mapping[str, Any]) -> dict[str, object]:
    resources = container.get("resources") or {}
    return {**(resources.get("limits") or {}), **(resources.get("requests") or {})}


def _end_time(meta: Mapping[str, Any], status: Mapping[str, Any]) -> str:
    if status.get("phase") not in ("Succeeded", "Failed"):
        return str(meta.get("deletionTimestamp") or "")
    states = (container.get("state") or {} for container in status.get("containerStatuses") or ())
    return max((str((state.get("terminated") or {}).get("finishedAt") or "") for state in states), default="")


def _node_row(node: Mapping[str, Any]) -> Row:
    allocatable = node["status"]["allocatable"]
    meta = node.get("metadata") or {}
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
    if name == "gpu":
        values = [value for resource, value in amounts.items() if resource.endswith("/gpu")]
    else:
        values = [value for resource, value in amounts.items() if resource == name]
    return sum(_quantity(str(value)) for value in values)


def _quantity(text: str) -> float:
    match = _QUANTITY.fullmatch(text.strip())
    if match is None or match[2] not in _SCALES:
        raise ValueError(f"{text[:30]!r} is not a quantity such as 500m or 2Gi")
    return float(match[1]) * _SCALES[match[2]]
