"""Format jobs as the JSON that Slurm's commands print with `--json`, for the fields that clients read by name."""

import json
from collections.abc import Sequence
from typing import Any

from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.jobs import JobRow
from fofoca_cli.slurm.output.job_columns import allocated, file_name, requested

VERSION = {"data_parser": "v0.0.40"}


def jobs_document(shown: Sequence[JobRow], warning: str = "") -> str:
    """Return the rows as `{"jobs": [...], "meta": ..., "errors": [], "warnings": []}`."""
    return document(warning, jobs=[job_document(line) for line in shown])


def document(warning: str = "", /, **lists: object) -> str:
    """Return a JSON response with Slurm's standard `meta`, `errors` and `warnings` fields."""
    warnings = [{"description": warning, "source": "fofoca"}] if warning else []
    plugin = {"type": "openapi/slurmctld", "name": "Slurm OpenAPI slurmctld", **VERSION}
    envelope = {"meta": {"plugin": plugin, "slurm": {"release": "23.11.4"}}, "errors": [], "warnings": warnings}
    return json.dumps({**lists, **envelope}, indent=2)


def number(value: float | None) -> dict[str, Any]:
    """Return Slurm's representation of a number that may be unset or infinite."""
    return {"set": value is not None, "infinite": False, "number": int(value or 0)}


def job_document(line: JobRow) -> dict[str, Any]:
    """Return the JSON object for one row, with the field names of both squeue and sacct."""
    job = line.job
    spec = line.asked
    limit_s = spec.get("time_limit_s")
    in_array = bool(spec.get("array"))
    array_job_id = job["id"] if in_array else 0
    array_task_id = line.index if in_array else None
    dependency_separator = "?" if spec.get("after_any") else ","
    return {
        "job_id": line.number,
        "array_job_id": number(array_job_id),
        "array_task_id": number(array_task_id),
        "array_task_string": line.waiting,
        "array": {"job_id": array_job_id, "task_id": number(array_task_id)},
        "name": line.name,
        "user_name": job["owner"],
        "user": job["owner"],
        "user_id": spec.get("uid") or 0,
        "group_id": spec.get("gid") or 0,
        "account": spec.get("account", ""),
        "partition": line.partition,
        "job_state": [line.state],
        "state": {"current": [line.state], "reason": line.reason},
        "state_reason": line.reason,
        "exit_code": _exit_code(line),
        "derived_exit_code": _exit_code(line),
        "submit_time": number(job["submitted_unix_s"]),
        "eligible_time": number(line.eligible_unix_s),
        "start_time": number(line.shown_start_unix_s),
        "end_time": number(line.end_unix_s),
        "time": {
            "submission": int(job["submitted_unix_s"]),
            "eligible": int(line.eligible_unix_s),
            "start": int(line.start_unix_s),
            "end": int(line.end_unix_s),
            "elapsed": int(line.run_s()),
            "limit": number(limit_s and limit_s / 60),
        },
        "time_limit": number(limit_s / 60) if limit_s else {"set": False, "infinite": True, "number": 0},
        "nodes": line.node_list,
        "node_count": number(line.node_count),
        "allocation_nodes": line.node_count,
        "cpus": number(line.cpus),
        "tasks": number(line.tasks),
        "memory_per_node": number(line.memory_bytes >> 20),
        "tres_alloc_str": allocated(line) if line.nodes else "",
        "tres_req_str": requested(line),
        "priority": number(line.priority),
        "restart_cnt": line.restarts,
        "current_working_directory": spec.get("directory", ""),
        "working_directory": spec.get("directory", ""),
        "command": " ".join(spec.get("command", ())),
        "standard_output": file_name(line, "stdout"),
        "standard_error": file_name(line, "stderr"),
        "dependency": dependency_separator.join(spec.get("after", ())),
        "features": line.features,
        "cluster": cluster_name(),
        "qos": line.qos,
    }


def _exit_code(line: JobRow) -> dict[str, Any]:
    signal = line.result.get("signal") or 0
    if line.state == "COMPLETED":
        status = "SUCCESS"
    elif signal:
        status = "SIGNALED"
    else:
        status = "ERROR" if line.end_unix_s else "PENDING"
    return {
        "status": [status],
        "return_code": number(line.result.get("exit_code") or 0),
        "signal": {"id": number(signal), "name": ""},
    }
