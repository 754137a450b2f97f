"""Sample API responses about jobs, for tests of the commands."""

from collections import Counter
from typing import Any

BAD = {"index": 1, "state": "failed", "node": "n3", "attempt": 1, "exit_code": 7, "reason": ""}


def job(state: str, *tasks: dict[str, Any], job_id: int = 1001) -> dict[str, Any]:
    known = {"id": job_id, "name": "x", "home": "n1", "owner": "lab", "submitted_unix_s": 0.0, "runs": []}
    return {**known, "state": state, "counts": Counter(task["state"] for task in tasks), "tasks": list(tasks)}
