"""Describe how a job has finished."""

from fofoca.documents import JobDocument, TaskDocument
from node.base.plain_text import printable
from scheduler.model.formatting import format_size
from scheduler.model.reason_tags import is_out_of_memory

FAILED_TASKS_SHOWN = 3


def describe_outcome(job: JobDocument) -> str:
    """Summarize a finished job, such as `job 1001 (name) failed: task 3 on n2: exit code 7; ...`."""
    unsuccessful = [task for task in job.get("tasks", []) if task["state"] != "succeeded"]
    parts = [_describe_task(task) for task in unsuccessful[:FAILED_TASKS_SHOWN]]
    failure = job.get("last_failure")
    if not parts and failure:  # the failed task is not on the first page
        parts = [f"task {failure['task']} on {failure['node']}: {printable(failure['reason'])}"]
    reported_count = sum(count for state, count in job.get("counts", {}).items() if state != "succeeded")
    unsuccessful_count = reported_count or len(unsuccessful)
    counts = job.get("counts", {})
    if unsuccessful_count > len(parts):
        states = [f"{count} {state}" for state, count in counts.items() if count and state != "succeeded"]
        totals = f" (in all, {', '.join(states)})" if len(states) > 1 else ""
        parts.append(f"and {unsuccessful_count - len(parts)} more{totals}")
    failures_max = job.get("asked", {}).get("max_failures", 0)
    if counts.get("cancelled") and 0 < failures_max <= counts.get("failed", 0) + counts.get("lost", 0):
        parts.append(f"--max-failures {failures_max} cancelled the tasks that had not started")
    details = ": " + "; ".join(parts) if parts else ""
    return f"job {job['id']} ({job['name']}) {job['state']}" + details


def memory_advice(job: JobDocument) -> list[str]:
    """Return one line with the next step if a batch job's last failure was a lack of memory, and otherwise none."""
    failure = job.get("last_failure")
    if job["state"] != "failed" or not failure or not is_out_of_memory(failure["reason"]):
        return []
    request = job["asked"]
    granted = (grant["memory_bytes"] for task in job.get("tasks", ()) for grant in task.get("grants", ()))
    results = (task["result"] for task in job.get("tasks", ()) if task["state"] == "failed")
    of_rows = (result.get("asked", {}).get("memory_bytes", 0) for result in results if result)
    size_bytes = max(request.get("memory_bytes", 0), request.get("retry_memory_bytes", 0), *granted, *of_rows)
    rerun = f"fofoca job rerun {job['id']} --failed --memory {format_size(2 * size_bytes)}"
    if request.get("whole_node") or request.get("nodes"):
        return [f"To give it more memory, run `{rerun}`."]
    retry = f"--retry-memory {format_size(16 * size_bytes)}"
    return [f"To give it more memory, run `{rerun}`. To find the amount automatically, submit it with `{retry}`."]


def _describe_task(task: TaskDocument) -> str:
    where = f" on {task['node']}" if task.get("node") else ""
    result = task.get("result")
    if result and result.get("not_started") and not result["error"] and result["last_lines"]:
        reason = result["last_lines"].strip().removeprefix("fofoca: ")
    elif task.get("reason"):
        reason = task["reason"]
    elif task.get("exit_code") is not None:
        reason = f"exit code {task['exit_code']}"
    else:
        reason = task["state"]
    lines = result.get("last_lines", "").splitlines() if result else []
    # An exit code alone would suggest that the user's program has failed, although it may never have started.
    refusal = next((f" ({line})" for line in reversed(lines) if line.startswith("srun: error: ")), "")
    return f"task {task['index']}{where}: {printable(reason + refusal)}"
