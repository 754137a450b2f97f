"""Format notifications as email or as a JSON webhook payload.

The subject matches Slurm's, because people filter their email by it.
"""

import json
from collections.abc import Iterable, Mapping
from html import escape
from typing import Any

from node.agent.notify.advice import advice, format_gpu_usage, summarize_usage
from node.base.plain_text import printable
from scheduler.model.formatting import abbreviate_list, format_duration, format_elapsed, format_size
from scheduler.model.spec.notify import Occasion

GPU_IDLE = "gpu-idle"
"""An occasion that every recipient of a job gets, because a cancellation may follow."""
OCCASION_NAMES: dict[str, str] = {
    GPU_IDLE: "Idle GPU",
    Occasion.BEGIN: "Began",
    Occasion.END: "Ended",
    Occasion.FAIL: "Failed",
    Occasion.REQUEUE: "Requeued",
}
STATES = {"succeeded": "COMPLETED", "failed": "FAILED", "cancelled": "CANCELLED", "lost": "NODE_FAIL"}


def subject(occasion: str, job: Mapping[str, Any]) -> str:
    """Return the subject, such as `Slurm Job_id=1001 Name=fit Ended, Run time 00:02:00, COMPLETED, ExitCode 0`."""
    prefix = f"Slurm Job_id={job['id']} Name={job['asked'].get('title') or job['name']} {OCCASION_NAMES[occasion]}"
    if occasion == GPU_IDLE:
        return prefix
    if occasion in (Occasion.BEGIN, Occasion.REQUEUE):
        return f"{prefix}, Queued time {format_elapsed(job.get('started_unix_s', 0.0) - job['submitted_unix_s'])}"
    results = [task["result"] for task in job.get("listed", ()) if task.get("result")]
    was_preempted = any("preempted_unix_s" in task for task in job.get("listed", ()))
    state = STATES.get(job["state"], job["state"].upper())
    if job["state"] == "lost" and was_preempted:
        state = "PREEMPTED"
    if job["state"] == "failed" and results:
        if results[0]["timed_out"]:
            state = "TIMEOUT"
        elif results[0]["oom_killed"]:
            state = "OUT_OF_MEMORY"
    codes = [result["exit_code"] for result in results if result["exit_code"] is not None]
    ran_s = job.get("ended_unix_s", 0.0) - (job.get("started_unix_s") or job.get("ended_unix_s", 0.0))
    if not job["asked"].get("array") and any(task.get("previous") for task in job.get("listed", ())):
        # The job's own start time is that of its first attempt.
        spans = (result["ended_unix_s"] - result["started_unix_s"] for result in results if result["started_unix_s"])
        ran_s = max(spans, default=0.0)
    return f"{prefix}, Run time {format_elapsed(ran_s)}, {state}, ExitCode {max(codes, default=0)}"


def _listed_request(job: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the request of a listed task. An array element has the CPU time, and so the cores, of all its nodes."""
    request = dict(job["asked"])
    layouts = [task["layout"] for task in job.get("listed", ()) if task.get("layout")]
    if request.get("array") and layouts:
        request["cpu_milli"] = min(sum(share["cpu_milli"] for share in layout) for layout in layouts)
    return request


def lines(job: Mapping[str, Any]) -> list[str]:
    """Return the lines of the body: the job's nodes, its usage, and suggestions for future requests."""
    usage = summarize_usage(job.get("listed", ()))
    shares = [share for task in job.get("listed", ()) for share in task.get("layout") or [task]]
    nodes = list(dict.fromkeys(share["node"] for share in shares if share.get("node")))
    texts = [f"on {abbreviate_list(nodes, 20)}"] if nodes else []
    if usage is not None:
        run_time, cpu_time = map(format_duration, (usage.longest_s, usage.cpu_s))
        memory = f" and {format_size(usage.peak_bytes)} of memory" if usage.peak_bytes else ""
        texts.append(f"ran {run_time}, used {cpu_time} of CPU{memory}")
        if gpus := format_gpu_usage(usage.gpu):
            texts.append(f"GPUs: {gpus}")
        texts += advice(_listed_request(job), usage)
    failed_task = next((task for task in job.get("listed", ()) if task["state"] in ("failed", "lost")), None)
    if failed_task is not None:
        last_lines = (failed_task.get("result") or {}).get("last_lines", "")
        texts += [
            f"task {failed_task['index']}: {failed_task['reason']}",
            *(f"  {line}" for line in last_lines.splitlines()),
        ]
    return texts


def chat_text(text_lines: Iterable[str]) -> str:
    """Return the field `text` of a webhook's payload.

    Chat services display it and treat `<`, `>` and `&` as markup. Exactly these three are escaped, as Slack's
    "Formatting text for app surfaces" requires.
    """
    return escape("\n".join(map(printable, text_lines)), quote=False)


def document(occasion: str, job: Mapping[str, Any], cluster: str, body: Iterable[str]) -> bytes:
    """Return the JSON payload for a webhook."""
    text = chat_text([subject(occasion, job), *body])
    return json.dumps({"text": text, "occasion": occasion, "cluster": cluster, "job": dict(job)}).encode()
