"""Wait for a service to settle, and print its plan, progress and result."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any

from fofoca.transport.agents import Agents
from node.base.errors import AgentUnreachable, ApiProblem
from node.base.plain_text import printable
from node.cli import output
from node.command_support.exit_codes import TASK_FAILED, CommandError
from node.command_support.waiting import RETRY_S, is_retryable

POLL_S = 10.0
READ_MARGIN_S = 15.0
ROLLBACK_S_MAX = 60.0
"""How long to wait for the rollback to the previous version after a deployment has failed."""


def wait_for_all(waits: list[Callable[[], None]]) -> None:
    """Run all waits, then raise their errors together, so that one unhealthy service does not hide the others."""
    errors = []
    for wait in waits:
        try:
            wait()
        except CommandError as error:
            errors.append(str(error))
    if errors:
        raise CommandError(" ".join(each.rstrip(".") + "." for each in errors), TASK_FAILED)


def wait_until_started(
    agents: Agents, owner: str | None, status: dict[str, Any], deferred_waits: list[Callable[[], None]]
) -> None:
    """Wait for a service that its dependents only need to have started.

    If it is running but unhealthy, the health check is deferred, because the service may in turn need its dependents.
    """
    name, target_version = status["name"], status["version"]
    status = _follow(agents, name, owner, status)
    if status["version"] == target_version and _unhealthy_reason(status):
        deferred_waits.append(
            lambda: wait_and_report(agents, name, owner, agents.get_service(name, owner=owner).json())
        )
    else:
        _report_result(status, target_version)


def report_plan(plan: dict[str, Any], *, as_json: bool) -> None:
    """Print a deployment plan. Raises CommandError if the deployment would fail."""
    name = plan["name"]
    output.print_json(plan) if as_json else print(plan_text(name, plan))
    if reason := plan.get("would_fail"):
        raise CommandError(
            f"Deployment of version {plan['version']} of {name} would fail: {printable(reason)}", TASK_FAILED
        )


def plan_text(name: str, plan: dict[str, Any]) -> str:
    """Format a deployment plan, with the service's name followed by one line per instance."""
    lines = [f"changes: {', '.join(plan['changes'])}"] if plan["changes"] else []
    for each in plan["instances"]:
        to = f" with version {plan['version']}" if each["action"] == "replace" else ""
        where = f" on {each['node']}" if each["node"] else ""
        lines.append(f"{each['action']} {each['job']}.{each['index']}{where}, version {each['version']}{to}")
    if plan["starts"]:
        lines.append(f"start {plan['starts']} of version {plan['version']}")
    if plan["doing"]:
        lines.append(plan["doing"])
    return "\n  ".join(map(printable, [f"{name}:", *lines] if lines else [f"{name}: no changes"]))


def wait_and_report(
    agents: Agents, name: str, owner: str | None, status: dict[str, Any], *, detach: bool = False, as_json: bool = False
) -> None:
    if detach:
        output.print_json(status) if as_json else print(printable(summary(status)))
    else:
        _report_result(_follow(agents, name, owner, status), status["version"], as_json=as_json)


def _report_result(status: dict[str, Any], target_version: int, *, as_json: bool = False) -> None:
    output.print_json(status) if as_json else print(printable(summary(status)))
    if status["version"] != target_version:
        raise CommandError(_deployment_error(status, target_version), TASK_FAILED)
    if reason := _unhealthy_reason(status):
        raise CommandError(f"{status['name']} is unhealthy but still running: {reason}", TASK_FAILED)


def _unhealthy_reason(status: dict[str, Any]) -> str:
    """Return why an instance of the current version failed a report-only health check, or ""."""
    unhealthy = (each for each in status["instances"] if each.get("unhealthy") and each["version"] == status["version"])
    return next((printable(each["reason"]) or "its health checks failed" for each in unhealthy), "")


def _follow(agents: Agents, name: str, owner: str | None, status: dict[str, Any]) -> dict[str, Any]:
    """Print a deployment's progress until the service settles, possibly on another version. Return its last status."""
    target_version, last_printed, last_response_at, rollback_started_s = status["version"], "", time.monotonic(), None
    while not _is_settled(status, target_version):
        activity = "waiting for the instances to exit" if _is_stopping(status) else status["doing"]
        if activity and activity != last_printed:
            last_printed = activity
            print(f"fofoca: {name}: {printable(last_printed)}", file=sys.stderr, flush=True)
        if status["version"] != target_version:
            rollback_started_s = rollback_started_s or time.monotonic()
            if time.monotonic() - rollback_started_s > ROLLBACK_S_MAX:
                break
        try:
            timeout_s = POLL_S + READ_MARGIN_S
            query = {"wait_s": POLL_S, "revision": status["revision"], "owner": owner}
            status = agents.get_service(name, read_timeout_s=timeout_s, **query).json()
            last_response_at = time.monotonic()
        except (AgentUnreachable, ApiProblem) as error:
            if not is_retryable(error, last_response_at):
                raise
            time.sleep(RETRY_S)
    return status


def _is_settled(status: dict[str, Any], target_version: int) -> bool:
    """Return whether the service is healthy, unhealthy, failed, or superseded by a newer version."""
    return (
        (status["state"] in ("healthy", "failed") and not _is_stopping(status))
        or status["version"] > target_version
        or bool(_unhealthy_reason(status))
    )


def _is_stopping(status: dict[str, Any]) -> bool:
    """Return whether a service was scaled to zero and still has instances that have not exited."""
    return not status["replicas"] and bool(status["leaving"] or status["instances"])


def _deployment_error(status: dict[str, Any], target_version: int) -> str:
    if status["failed_version"] == target_version:
        reason = status["failed_reason"]
        rollback_note = (
            f"Version {status['version']} is still running."
            if status["version"]
            else "There is no previous version to roll back to."
        )
        return (
            f"Deployment of version {target_version} of {status['name']} failed: {reason.rstrip('.')}. {rollback_note}"
        )
    return f"{status['name']} is running version {status['version']}, because another deployment superseded yours."


def display_state(status: dict[str, Any]) -> str:
    """Return the state to display.

    The API reports `degraded` even if no instance is ready, which is shown as `down`.
    """
    return "down" if status["state"] == "degraded" and not status["ready"] else str(status["state"])


def summary(status: dict[str, Any]) -> str:
    if not status["replicas"] and status["state"] == "healthy":
        return f"{status['name']}: version {status['version']}, {'stopping' if _is_stopping(status) else 'stopped'}"
    activity = f": {status['doing']}" if status["doing"] else ""
    ready = f"{status['ready']} of {status['replicas']} instances ready"
    return f"{status['name']}: version {status['version']}, {display_state(status)}, {ready}{activity}"
