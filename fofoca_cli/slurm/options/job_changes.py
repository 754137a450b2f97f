"""Translate `scontrol update JobId=` to the body of PATCH /v1/jobs/ID, and API errors to Slurm's messages."""

import time
from collections.abc import Mapping
from typing import Any

from fofoca.documents import AskedDocument, GangAmountDocument, JobDocument
from fofoca_cli.slurm.limit_reasons import refusal_reason
from fofoca_cli.slurm.options.flexible import NODES_MAX, listed_nodes
from fofoca_cli.slurm.options.option_parser import OptionError
from fofoca_cli.slurm.options.request import node_constraints
from fofoca_cli.slurm.options.sizes import LIMIT_BYTES_MIN, node_range, requested_extras
from fofoca_cli.slurm.options.submission_messages import MESSAGES_BY_FIELD, NEVER_MET, VIOLATES_POLICY
from fofoca_cli.slurm.own_job import current_dependencies
from fofoca_cli.slurm.site_settings import DEFAULT_PARTITION
from fofoca_cli.slurm.syntax import parse_memory, parse_time
from node.base.errors import ApiProblem, InvalidValue
from node.base.notation.job_syntax import parse_dependencies
lazy from node.base.notation.timestamps import parse_timestamp

FIELDS = (
    "TimeLimit", "Priority", "Nice", "ArrayTaskThrottle", "MinMemoryNode", "MinMemoryCPU", "NumCPUs", "NumNodes",
    "NumTasks", "StartTime", "Partition", "Dependency", "Comment", "Name", "JobName", "EndTime", "QOS", "Account",
    "Deadline", "TimeMin", "Gres", "TresPerNode", "Features", "ReqNodeList", "ExcNodeList", "ReservationName",
)  # fmt: skip
NODE_CHOICES = frozenset({"Features", "ReqNodeList", "ExcNodeList"})
"""The fields that become constraints."""
SIZE_FIELDS = frozenset({
    "NumCPUs", "NumNodes", "NumTasks", "MinMemoryNode", "MinMemoryCPU", "Gres", "TresPerNode", *NODE_CHOICES,
})  # fmt: skip
"""The fields after whose change a job may fit on no node."""
NOT_SUPPORTED = "Requested operation not supported on this system"
DENIED = "Access/permission denied"
BAD_NODE_COUNT = "Node count specification invalid"
_MESSAGES = MESSAGES_BY_FIELD | {"queueing.after": "Circular job dependency", "gang.nodes": BAD_NODE_COUNT}


def change_body(
    fields: Mapping[str, str],
    spec: AskedDocument,
    nodes_max: int,
    start_unix_s: float = 0.0,
) -> dict[str, Any]:
    """Return the request body for the changed `fields`.

    `spec` is the job's current specification, and `nodes_max` is the number of nodes in the cluster. Raises
    InvalidValue or OptionError for an invalid value.
    """
    body: dict[str, Any] = {"queueing": {}, "script": {}, **_sizes(fields, spec, nodes_max)}
    for name, value in fields.items():
        match name:
            case "TimeLimit" | "EndTime":
                is_end_time = name == "EndTime"
                body["time_limit_s"] = _until_s(value, start_unix_s) if is_end_time else _time_limit_s(value, spec)
            case "Priority" | "Nice":
                points = _number(name, value, signed=True)
                body["priority"] = -points if name == "Nice" else points
            case "ArrayTaskThrottle":
                body["at_once"] = _number(name, value)
            case "StartTime" | "Deadline":
                field = "begin_unix_s" if name == "StartTime" else "deadline_unix_s"
                body["queueing"][field] = _parse_timestamp(name, value)
            case "TimeMin":
                body["queueing"]["time_min_s"] = parse_time(value, name) or 0.0
            case "Partition":
                body["queueing"]["partition"] = "" if value == DEFAULT_PARTITION else value
            case "QOS" | "Account" | "ReservationName":
                body["queueing"][name.lower().removesuffix("name")] = value
            case "Dependency":
                body["queueing"] |= parse_dependencies(current_dependencies(value), unit="m")
            case "Comment" | "Name" | "JobName":
                body["script"]["comment" if name == "Comment" else "title"] = value
            case "NumTasks":
                body["script"]["tasks"] = _number(name, value)
    return {name: value for name, value in body.items() if value != {}}


def changed_constraints(fields: Mapping[str, str], job: JobDocument) -> list[str]:
    """Return all constraints of a job's owner after a change of `NODE_CHOICES`. Raises InvalidValue."""

    def field_of(constraint: str) -> str:
        if constraint.startswith(("node=", "node in ")):
            return "ReqNodeList"
        return "ExcNodeList" if constraint.startswith(("node!=", "node not in ")) else "Features"

    own = job.get("own_constraints", job["asked"].get("constraints", ()))
    constraints = [constraint for constraint in own if field_of(constraint) not in fields]
    constraints += node_constraints(
        {"constraint": fields.get("Features", ""), "exclude": fields.get("ExcNodeList", "")}
    )
    if required := listed_nodes({"nodelist": fields.get("ReqNodeList", "")}):
        node_count = node_range(fields["NumNodes"])[0] if "NumNodes" in fields else job["asked"].get("nodes", 0)
        if len(required) < node_count:
            raise InvalidValue("ReqNodeList", fields["ReqNodeList"], f"List at least the job's {node_count} nodes.")
        constraints.append(f"node in ({', '.join(required)})")
    return constraints


def _sizes(fields: Mapping[str, str], spec: AskedDocument, nodes_max: int) -> dict[str, Any]:
    """Convert size changes. Slurm counts cores across all nodes, whereas Fofoca's amounts are per node."""
    body: dict[str, Any] = {}
    nodes = spec.get("nodes") or 1
    cores = max(1, spec.get("cpu_milli", 0) // 1000)
    if "NumNodes" in fields:
        nodes = _number("NumNodes", fields["NumNodes"].partition("-")[0])
        if nodes > nodes_max:
            raise InvalidValue("NumNodes", nodes, f"The cluster has only {nodes_max} nodes.")
        body["gang"] = {"nodes": nodes}
        if "-" in fields["NumNodes"]:
            body["gang"]["nodes_max"] = min(node_range(fields["NumNodes"])[1], NODES_MAX)
    gang = spec.get("flexible") or {}
    per_task = gang.get("per_task") or {}
    if gang.get("tasks") and per_task.get("cpu_milli") and fields.keys() & {"NumCPUs", "MinMemoryCPU"}:
        tasks = _number("NumTasks", fields.get("NumTasks", str(gang["tasks"])))
        per_task = _changed_task(fields, per_task, tasks)
        body.setdefault("gang", {})["per_task"] = per_task
        cores = per_task["cpu_milli"] // 1000
        nodes = tasks  # The job's request is that of a node with one task.
    if "NumCPUs" in fields:
        total_cores = _number("NumCPUs", fields["NumCPUs"].partition("-")[0])
        cores = -(-total_cores // max(1, nodes))  # rounded up
        body["cpu_milli"] = 1000 * cores
    for name, unit, factor in (("MinMemoryNode", "node", 1), ("MinMemoryCPU", "core", cores)):
        if name in fields:
            size = factor * parse_memory(fields[name], name)
            if not size:
                raise InvalidValue(name, fields[name], "Set an amount, or submit the job again with --mem=0.")
            body |= {"memory_bytes": size, "limit": {"memory_bytes": max(size, LIMIT_BYTES_MIN)}}
            body["sizing"] = {"memory_per": unit}
    if (gres := fields.get("Gres", fields.get("TresPerNode"))) is not None:
        removed = {name: 0 for name in spec.get("extra", {}) if name != "whole-node"}
        body["extra"] = removed | dict(requested_extras({"gres": gres}, nodes=1, tasks=1))
        if "gpu" in spec:
            body["gpu"] = {"memory_bytes": 0}
    return body


def _changed_task(fields: Mapping[str, str], previous: GangAmountDocument, tasks: int) -> GangAmountDocument:
    """Return the new resources of each task of a flexible gang."""
    per_task = previous.copy()
    if "NumCPUs" in fields:
        total_cores = _number("NumCPUs", fields["NumCPUs"].partition("-")[0])
        cores, remainder = divmod(total_cores, max(1, tasks))
        if remainder:
            raise OptionError(
                f"error: Cannot divide NumCPUs={total_cores} among {tasks} tasks. "
                f"Use a multiple of {tasks}, or also set NumTasks."
            )
        per_task["cpu_milli"] = 1000 * cores
    if "MinMemoryCPU" in fields:
        per_task["memory_bytes"] = parse_memory(fields["MinMemoryCPU"], "MinMemoryCPU") * per_task["cpu_milli"] // 1000
    elif "MinMemoryNode" in fields:
        per_task["memory_bytes"] = 0
    return per_task


def _until_s(end: str, start_unix_s: float) -> int:
    if not start_unix_s:
        raise InvalidValue("EndTime", end, "EndTime applies only to running jobs. Set TimeLimit instead.")
    return round(_parse_timestamp("EndTime", end) - start_unix_s)


def _parse_timestamp(name: str, value: str) -> float:
    return parse_timestamp(value, name, time.time())


def _number(name: str, value: str, *, signed: bool = False) -> int:
    if not (value.removeprefix("-") if signed else value).isdecimal():
        raise OptionError(f'error: Invalid numeric value "{value}" for {name}.')
    return int(value)


def _time_limit_s(value: str, spec: AskedDocument) -> float | None:
    """Parse a time limit. A leading + or - makes it relative to the current limit."""
    if not value.startswith(("+", "-")):
        return parse_time(value)
    limit_s: float | None = spec.get("time_limit_s")
    if limit_s is None:
        raise OptionError("error: The job has no time limit to adjust. Specify a limit without + or -.")
    change_s = parse_time(value[1:]) or 0.0
    return limit_s - change_s if value.startswith("-") else limit_s + change_s


def in_typed_terms(problem: ApiProblem, fields: Mapping[str, str]) -> str:
    """Return the API's message with the typed memory field in place of `memory_bytes`."""
    name = next((name for name in ("MinMemoryCPU", "MinMemoryNode") if name in fields), None)
    if name is None or problem.document.get("field") != "memory_bytes":
        return str(problem)
    return f"{name}={fields[name]} is not valid. {problem.document.get('expected')}"


def rejection_message(problem: ApiProblem, state: str) -> str:
    """Return Slurm's message for a rejected change to a job in `state`."""
    if refusal_reason(problem) or problem.code == "limit-exceeded":
        return VIOLATES_POLICY
    if problem.status == 403:
        return DENIED
    if state not in ("pending", "running"):
        return "Job has already finished"
    fallback = "Job is no longer pending execution" if state == "running" else NOT_SUPPORTED
    return _MESSAGES.get(str(problem.document.get("field")), fallback)


def invalid_value_message(error: InvalidValue) -> str:
    """Return Slurm's message for an invalid value."""
    return {"dependency": NEVER_MET, "NumNodes": BAD_NODE_COUNT}.get(error.field, "Invalid argument")
