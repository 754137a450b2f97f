"""Slurm's messages for a rejected submission and for a predicted start time.

Other tools parse these texts. In a rejection, Slurm's message is the last line, and the line before it gives the
specific reason.
"""

import math
import re
import sys
import time
from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import Any

from fofoca.documents import ForecastDocument, NodeDocument, SubmittedDocument, TasksChangedDocument
from fofoca_cli.slurm.limit_reasons import refusal_reason
from fofoca_cli.slurm.options.sizes import NUMBERS
from fofoca_cli.slurm.site_settings import DEFAULT_PARTITION
from fofoca_cli.slurm.syntax import format_time
from node.base.errors import ApiProblem, InvalidValue, NodeError
from node.base.notation.host_lists import compress_hosts
from scheduler.model.formatting import format_size

BEYOND_LIMIT = "warning: {}. The job will stay pending until you reduce the request or an operator raises the limit."
BATCH_FAILED = "Batch job submission failed"
"""The prefix that `sbatch` prints before Slurm's message. `srun` and `salloc` use other prefixes."""
IMPOSSIBLE = "Requested node configuration is not available"
NO_GRES = "Invalid generic resource (gres) specification"
WOULD_WAIT = "urn:fofoca:problem:would-wait"
BAD_TIME_LIMIT = "Requested time limit is invalid (missing or exceeds some limit)"
NEVER_MET = "Job dependency problem"
MESSAGES_BY_FIELD = {
    "queueing.partition": "Invalid partition name specified",
    "queueing.account": "Invalid account or account/partition combination specified",
    "queueing.qos": "Invalid qos specification",
    "queueing.reservation": "Requested reservation is invalid",
    "queueing.licences": "Invalid license specification",
    "queueing.after.job": NEVER_MET,
    "constraints": "Invalid feature specification",
    "time_limit_s": BAD_TIME_LIMIT,
    "queueing.deadline_unix_s": BAD_TIME_LIMIT,
    "queueing.time_min_s": "Invalid time-min specification",
    "queueing.begin_unix_s": "Incompatible begin and deadline time specification",
    "array": "Invalid job array specification",
}
"""Slurm's message for each field that the API can reject."""
_OPTIONS_BY_FIELD = {
    "queueing.partition": "--partition",
    "queueing.account": "--account",
    "queueing.qos": "--qos",
    "queueing.reservation": "--reservation",
    "queueing.licences": "--licenses",
    "queueing.after.job": "--dependency",
    "constraints": "--constraint",
    "time_limit_s": "--time",
    "queueing.deadline_unix_s": "--deadline",
    "queueing.time_min_s": "--time-min",
    "queueing.begin_unix_s": "--begin",
    "array": "--array",
    "memory_bytes": "--mem",
}
VIOLATES_POLICY = "Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)"
_MESSAGES_BY_TYPE = {
    "urn:fofoca:problem:busy": VIOLATES_POLICY,
    WOULD_WAIT: IMPOSSIBLE,
    "urn:fofoca:problem:not-permitted": "Access/permission denied",
}


def invalid_option_message(error: InvalidValue) -> tuple[str, int]:
    """Return Slurm's message and exit code for an invalid option value."""
    if error.field == "dependency":
        return f"{BATCH_FAILED}: {NEVER_MET}", 1
    if error.field == "array":
        return f"{BATCH_FAILED}: {MESSAGES_BY_FIELD['array']}", 1
    if error.field == "nodes":
        least, dash, most = str(error.value).partition("-")
        if dash and least.isdecimal() and most.isdecimal():
            return f"Maximum node count {most} is less than minimum node count {least}", 255
        return f'"{error.value}" is not a valid node count', 255
    if error.field in NUMBERS:
        return f'Invalid numeric value "{error.value}" for --{error.field}.', 1
    return f"Invalid --{error.field} specification", 255


class SubmissionRejected(NodeError):
    """A submission failed. `sentence` is Slurm's message, `failed` is its prefix, and `detail` is the line before."""

    def __init__(self, sentence: str, failed: str = "", detail: str = "") -> None:
        last_line = f"{failed}: {sentence}" if failed else sentence
        super().__init__(f"{detail}\n{last_line}" if detail else last_line)
        self.sentence = sentence
        self.failed = failed

    def with_detail(self, detail: str) -> SubmissionRejected:
        if not detail:
            return self
        return SubmissionRejected(self.sentence, self.failed, detail)


def rejection_for(problem: ApiProblem, failed: str = BATCH_FAILED) -> SubmissionRejected:
    """Convert an API problem to a `SubmissionRejected` with Slurm's message."""
    if reason := refusal_reason(problem):
        return SubmissionRejected(VIOLATES_POLICY, failed, f"{reason}: {problem}")
    if problem.code == "limit-exceeded":
        return SubmissionRejected(VIOLATES_POLICY, failed, str(problem))
    if (problem.document.get("field"), problem.document.get("value")) == ("script.stdout", "/dev/null"):
        reason = "srun, salloc and --output need a local account. Submit on a node as a regular user, without a token."
        return SubmissionRejected(reason, failed)
    sentence = MESSAGES_BY_FIELD.get(str(problem.document.get("field"))) or _MESSAGES_BY_TYPE.get(problem.type)
    detail = _with_option_name(problem)
    if sentence is None:
        return SubmissionRejected(detail, failed)
    if (
        problem.document.get("field") == "queueing.partition"
        and "value" in problem.document
        and problem.code != "not-a-member"
    ):
        detail += f"\ninvalid partition specified: {problem.document['value']}"
    return SubmissionRejected(sentence, failed, detail)


def _with_option_name(problem: ApiProblem) -> str:
    """Return the problem's message with Slurm's option in place of the API field."""
    text = str(problem)
    field = str(problem.document.get("field"))
    value = problem.document.get("value")
    if field not in _OPTIONS_BY_FIELD or not text.startswith(f"{field}: "):
        return text
    if field == "time_limit_s" and isinstance(value, int | float) and value > 0:
        text = text.replace(str(value), format_time(value), 1)
        text = re.sub(r"(?<=at most )(\d+) seconds", lambda match: format_time(int(match[1])), text)
    if field == "memory_bytes" and isinstance(value, int) and value > 0:
        text = text.replace(str(value), format_size(value), 1)
    return _OPTIONS_BY_FIELD[field] + text.removeprefix(field)


def lasting_cause(body: Mapping[str, Any], nodes: Sequence[NodeDocument], forecast: ForecastDocument) -> str:
    """Return why no node could ever run a job, without temporary shortages. Return "" if the forecast has no cause."""
    names = {node["name"] for node in nodes}
    if unknown := set(body.get("gang", {}).get("including", ())) - names:
        return f"--nodelist: there is no node {compress_hosts(sorted(unknown))}"
    for constraint in body.get("constraints", ()):
        operator, _, listed = constraint.removesuffix(")").partition(" (")
        if operator == "node in" and (unknown := set(listed.split(", ")) - names):
            return f"--nodelist: there is no node {compress_hosts(sorted(unknown))}"
        if operator == "node not in" and names <= set(listed.split(", ")):
            return "--exclude excludes all nodes"
    if cause := _unschedulable_cause(forecast):
        return cause + _describe_even_spread(body)
    # The forecast has no cause if all nodes are drained, although a missing feature still rejects the job.
    missing = _missing_features(body, nodes)
    if not missing:
        return ""
    return f"--constraint: no node has the feature {missing[0]}"


def _describe_even_spread(body: Mapping[str, Any]) -> str:
    """Return the number of tasks per node that the rejected request implies, or ""."""
    gang = body.get("gang", {})
    node_count = gang.get("nodes", 1)
    task_count = body.get("script", {}).get("tasks", 1)
    if gang.get("components") or "per_task" in gang or not 1 < node_count < task_count:
        return ""
    return f". Each node would need capacity for {-(-task_count // node_count)} tasks"


def _missing_features(body: Mapping[str, Any], nodes: Sequence[NodeDocument]) -> list[str]:
    """Return the required features that no node has."""
    conjunctions = (text for text in body.get("constraints", ()) if re.fullmatch(r"[\w.&-]+", text))
    features = (feature for text in conjunctions for feature in text.split("&"))
    return [feature for feature in features if not any(feature in node["labels"] for node in nodes)]


def _unschedulable_cause(forecast: ForecastDocument) -> str:
    if not forecast.get("unschedulable"):
        return ""
    exclusions = [reason["text"] for reason in forecast["reasons"] if reason["kind"] == "constraint"]
    return "; ".join([forecast["unschedulable"], *exclusions])


def unschedulable_rejection(
    warnings: Sequence[str],
    nodes: Iterable[NodeDocument],
    failed: str = BATCH_FAILED,
    codes: Sequence[str] = (),
    body: Mapping[str, Any] = {},
    subjects: Sequence[str] = (),
) -> SubmissionRejected | None:
    """Return the error for a job whose warnings show that it can never start, or None if it may start.

    As in Slurm, unreachable and drained nodes are assumed to come back. `codes` and `subjects` belong to the warnings.
    """
    coded = list(zip(warnings, codes, strict=True))
    unmet_dependencies = [warning for warning, code in coded if code == "never-met"]
    if unmet_dependencies:
        return SubmissionRejected(NEVER_MET, failed, "; ".join(unmet_dependencies))
    for text, code, subject in zip_longest(warnings, codes, subjects):
        if code == "beyond-limit" and subject and subject.startswith("licence/"):
            return SubmissionRejected(MESSAGES_BY_FIELD["queueing.licences"], failed, text)
    shortages = [warning for warning, code in coded if code == "no-such-node"]
    if not shortages:
        return None
    nodes = list(nodes)
    detail = shortages[0].partition(": ")[2]
    if sentence := _unknown_resource_message(body, nodes):
        return SubmissionRejected(sentence, "" if sentence == NO_GRES else failed, detail)
    if all(node["state"] in ("alive", "asleep", "starting") and node["accepting"] for node in nodes):
        return SubmissionRejected(IMPOSSIBLE, failed, detail)
    return None


def _unknown_resource_message(body: Mapping[str, Any], nodes: Sequence[NodeDocument]) -> str:
    """Return Slurm's message for a node name, feature or generic resource that no node has, or ""."""
    names = {node["name"] for node in nodes}
    for constraint in body.get("constraints", ()):
        if constraint.startswith("node in ("):
            requested_names = constraint[len("node in (") : -1].split(", ")
            if not names.issuperset(requested_names):
                return "Invalid node name specified"
    if _missing_features(body, nodes):
        return MESSAGES_BY_FIELD["constraints"]
    offered = {name for node in nodes for name in node["allocatable"].get("extra", {})}
    if "gpu" in offered:
        offered.add("shard")
    if {name.partition("/")[0] for name in body.get("extra", ())} <= offered:
        return ""
    return NO_GRES


def expected_start(body: Mapping[str, Any], forecast: ForecastDocument) -> str:
    """Return the `--test-only` message of when and where a job would start.

    Raises SubmissionRejected if it never would.
    """
    if not forecast.get("places") and forecast.get("start_in_s") is None:
        waits = any(reason["kind"] in ("limit", "hold", "dependency") for reason in forecast.get("reasons", ()))
        if waits and not forecast.get("never") and not forecast.get("unschedulable"):
            return f"Job 0 would be accepted, but its start time is unknown: {forecast['summary']}"
        raise SubmissionRejected(f"allocation failure: {_unschedulable_cause(forecast) or forecast['summary']}")
    start_time = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(time.time() + (forecast.get("start_in_s") or 0)))
    partition = forecast.get("partition") or (body.get("queueing") or {}).get("partition") or DEFAULT_PARTITION
    cpus = math.ceil((forecast.get("cpu_milli") or body.get("cpu_milli", 1000)) / 1000)
    nodes = forecast.get("places") or forecast.get("expected_nodes") or ()
    hosts = compress_hosts(nodes) or "(none)"
    return f"Job 0 to start at {start_time} using {cpus} processors on nodes {hosts} in partition {partition} "


def print_response_warnings(
    program: str, response: SubmittedDocument | TasksChangedDocument, codes: Container[str]
) -> None:
    """Print the warnings of a response that have one of these codes."""
    for warning, code in zip(response.get("warnings", ()), response.get("warning_codes", ()), strict=False):
        if code in codes:
            text = BEYOND_LIMIT.format(warning) if code == "beyond-limit" else warning
            print(f"{program}: {text}", file=sys.stderr)
