"""Format the reasons why a job is pending, for `fofoca job explain` and `submit --test-only`."""

import re
from typing import Any

from fofoca.documents import ExplanationDocument, ForecastDocument
from node.base.plain_text import printable


def conclusion_lines(response: ExplanationDocument | ForecastDocument) -> list[str]:
    """Return one line if the job could not start even in an idle cluster, and otherwise no lines."""
    reason = response.get("unschedulable")
    return [f"Unschedulable: {printable(reason)}."] if reason else []


def place_lines(response: ExplanationDocument) -> list[str]:
    """Return one line with a queued job's place among the jobs that can use its nodes, and otherwise no lines."""
    if not response.get("place"):
        return []
    nodes = f"its nodes in partition {response['partition']}" if response.get("partition") else "its nodes"
    return [f"number {response['place']:,} of {response['competing']:,} in line for {nodes}"]


def cause_lines(response: ExplanationDocument | ForecastDocument) -> list[str]:
    """Return one line for each cause in the summary, and for each reason that the summary omits."""
    reasons = [reason_text(reason) for reason in response.get("reasons") or ()]
    # A reason can itself contain the semicolon that separates the causes.
    part = "|".join([*(re.escape(reason) for reason in reasons if reason), "(?!; )."])
    causes = re.findall(f"((?:{part})+)(?:; )?", response["summary"], re.DOTALL)
    omitted = [reason for reason in reasons if reason not in response["summary"]]
    return [printable(line) for line in causes + omitted]


def reason_text(reason: Any) -> str:
    """Format a reason as one line. Use the node's `text` field if present, and otherwise list all fields."""
    if not isinstance(reason, dict):
        return str(reason)
    return str(reason.get("text") or ", ".join(f"{key} {value}" for key, value in reason.items()))
