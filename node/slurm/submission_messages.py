"""What Slurm's commands say of a submission: that it is not taken, or when it would start. Tools read these words.

Of a refusal they are the last line; what exactly is wrong is said in the line before.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from node.base.errors import ApiProblem, InvalidValue, NodeError
from node.base.notation.host_lists import compress_hosts
from node.slurm.jobs import DEFAULT_PARTITION
from node.slurm.sizes import NUMBERS

BATCH_FAILED = "Batch job submission failed"
"""What `sbatch` tells before Slurm's sentence; `srun` and `salloc` have their own."""
IMPOSSIBLE = "Requested node configuration is not available"
NO_GRES = "Invalid generic resource (gres) specification"
WOULD_WAIT = "urn:fofoca:problem:would-wait"
NEVER_MET = "Job dependency problem"
MESSAGES_BY_FIELD = {
    "queueing.partition": "Invalid partition name specified",
    "queueing.account": "Invalid account or account/partition combination specified",
    "queueing.reservation": "Requested reservation is invalid",
    "queueing.licences": "Invalid license specification",
    "queueing.after.job": NEVER_MET,
    "constraints": "Invalid feature specification",
    "time_limit_s": "Requested time limit is invalid (missing or exceeds some limit)",
    "array": "Invalid job array specification",
}
"""By the field that is refused."""
_MESSAGES_BY_TYPE = {
    "urn:fofoca:problem:busy": "Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)",
    WOULD_WAIT: IMPOSSIBLE,
    "urn:fofoca:problem:not-permitted": "Access/permission denied",
}


def invalid_option_message(error: InvalidValue) -> tuple[str, int]:
    """Return what is told of an option's value that means nothing, and the exit code."""
    if error.field == "dependency":
        return f"{BATCH_FAILED}: {NEVER_MET}", 1
    if error.field == "nodes":
        least, dash, most = str(error.value).partition("-")
        if dash and least.isdecimal() and most.isdecimal():
            return f"Maximum node count {most} is less than minimum node count {least}", 255
        return f'"{error.value}" is not a valid node count', 255
    if error.field in NUMBERS:
        return f'Invalid numeric value "{error.value}" for --{error.field}.', 1
    return f"Invalid --{error.field} specification", 255


class SubmissionRejected(NodeError):
    """A submission that failed; its text is what follows `error: `, a line or two."""


def rejection_for(problem: ApiProblem, failed: str = BATCH_FAILED) -> SubmissionRejected:
    """Return how a refusal is told."""
    sentence = MESSAGES_BY_FIELD.get(str(problem.document.get("field"))) or _MESSAGES_BY_TYPE.get(problem.type)
    if sentence is None:
        return SubmissionRejected(f"{failed}: {problem}")
    return SubmissionRejected(f"{problem}\n{failed}: {sentence}")


def unschedulable_message(
    warnings: Sequence[str],
    nodes: Iterable[Mapping[str, Any]],
    failed: str = BATCH_FAILED,
    codes: Sequence[str] = (),
    body: Mapping[str, Any] = {},
) -> str:
    """Return why a job that was told these warnings could never start, "" if it may: as there, nodes that are away or
    drained count as if they came back. `codes`: the warnings'; agents of earlier releases tell none."""
    coded = list(zip(warnings, codes or map(_code_of_text, warnings), strict=True))
    never = [each for each, code in coded if code == "never-met"]
    if never:
        return f"{'; '.join(never)}\n{failed}: {NEVER_MET}"
    no_node_warnings = [each for each, code in coded if code == "no-such-node"]
    nodes = list(nodes)
    if no_node_warnings and (sentence := _unknown_resource_message(body, nodes)):
        return (
            f"{no_node_warnings[0].partition(': ')[2]}\n{sentence if sentence == NO_GRES else f'{failed}: {sentence}'}"
        )
    if no_node_warnings and all(node["state"] == "alive" and node["accepting"] for node in nodes):
        return f"{no_node_warnings[0].partition(': ')[2]}\n{failed}: {IMPOSSIBLE}"
    return ""


def _unknown_resource_message(body: Mapping[str, Any], nodes: Sequence[Mapping[str, Any]]) -> str:
    """Return Slurm's sentence for what no node is called, or has."""
    names = {node["name"] for node in nodes}
    for each in body.get("constraints", ()):
        if each.startswith("node in (") and not set(each[9:-1].split(", ")) <= names:
            return "Invalid node name specified"
        if re.fullmatch(r"[\w.-]+", each) and not any(each in node["labels"] for node in nodes):
            return MESSAGES_BY_FIELD["constraints"]
    offered = {name for node in nodes for name in node["allocatable"].get("extra", {})}
    return "" if {name.partition("/")[0] for name in body.get("extra", ())} <= offered else NO_GRES


def _code_of_text(warning: str) -> str:
    """Read what an earlier release says in words alone."""
    if "no such job" in warning and "not waited for" not in warning:
        return "never-met"
    return "no-such-node" if warning.startswith("it waits until the cluster changes") else ""


def expected_start(body: Mapping[str, Any], forecast: Mapping[str, Any]) -> str:
    """Return when and where a job would start (`--test-only`); NotTaken for one that never would."""
    if not forecast.get("places") and forecast.get("start_in_s") is None:
        raise SubmissionRejected(f"allocation failure: {forecast['summary']}")
    start_time = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(time.time() + (forecast.get("start_in_s") or 0)))
    partition = (body.get("queueing") or {}).get("partition") or DEFAULT_PARTITION
    cpus = -(-body.get("cpu_milli", 1000) // 1000) * (body.get("gang") or {}).get("nodes", 1)
    where = compress_hosts(forecast.get("places") or ()) or "(none)"
    return f"Job 0 to start at {start_time} using {cpus} processors on nodes {where} in partition {partition} "
