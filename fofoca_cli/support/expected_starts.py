"""Describe when a waiting job is expected to start."""

import time

from fofoca.errors import AgentUnreachable, ApiProblem
from scheduler.model.formatting import format_duration
lazy from fofoca.documents import ExpectedStartDocument, ExpectedStartsDocument
lazy from fofoca.transport.agents import Agents

NOTABLE_AGE_S = 300.0
POLL_INTERVAL_S = 0.25
TIMEOUT_S = 1.0
"""A command does without the forecast if the queue leader does not respond in this time."""


def describe_expected_start(agents: Agents, job_id: int, wait_s: float = 0.0) -> str:
    """Return a phrase such as `in about 1h30m (likely 30m to 3h)`, or "" if the job has no forecast.

    If the forecast is being calculated and will probably be ready within `wait_s`, this waits for it.
    """
    deadline_s = time.monotonic() + wait_s
    while True:
        try:
            forecast = agents.get_queue_starts(ids=str(job_id), read_timeout_s=TIMEOUT_S).json()
        except ApiProblem, AgentUnreachable:  # The forecast is optional.
            return ""
        refresh_in_s = forecast["refresh_in_s"]
        if forecast["jobs"] or refresh_in_s is None or time.monotonic() + refresh_in_s >= deadline_s:
            break
        time.sleep(POLL_INTERVAL_S)
    if not forecast["jobs"]:
        return describe_progress(forecast)
    text = _describe(forecast["jobs"][0])
    age_s = forecast["age_s"] or 0.0
    if age_s >= NOTABLE_AGE_S:
        text += f", calculated {_rounded(age_s)} ago"
    return text


def describe_progress(forecast: ExpectedStartsDocument) -> str:
    """Return when to try again, or "" if no forecast is being calculated."""
    refresh_in_s = forecast["refresh_in_s"]
    if refresh_in_s is None:
        return ""
    delay = "a few seconds" if refresh_in_s < 10 else f"about {format_duration(round(refresh_in_s, -1))}"
    return f"being calculated (repeat this command in {delay})"


def _describe(row: ExpectedStartDocument) -> str:
    start_in_s = row["start_in_s"]
    if start_in_s is None:
        return f"unknown ({row['note']})"
    start = "within a minute" if start_in_s < 60 else f"in about {_rounded(start_in_s)}"
    earliest = _rounded(row["earliest_in_s"] or 0.0)
    latest_in_s = row["latest_in_s"]
    if row["note"]:
        return f"{start} ({row['note']})"
    if latest_in_s is None:
        return f"{start} (possibly much later)"
    return f"{start} (likely {earliest} to {_rounded(max(60.0, latest_in_s))})"


def _rounded(seconds: float) -> str:
    """Format a duration no more precisely than a forecast justifies."""
    step_s = 60 if seconds < 3600 else 600
    steps = round(seconds / step_s)
    return format_duration(steps * step_s) if steps else "now"
