"""Resolve the IDs with which the script of a rerun refers to its own job.

A rerun has the Slurm variables of its first job, which has finished. `scontrol requeue $SLURM_JOB_ID` and similar
commands must act on the rerun instead.
"""

import os
import re
from collections.abc import Mapping

from fofoca.local_system import require_linux
from node.base.errors import InvalidValue
from node.base.notation.task_ranges import ORIGINAL_JOB, parse_job
from scheduler.model.ranges import Ranges
lazy from fofoca_cli.slurm.agent_client import AgentClient
lazy from fofoca_cli.slurm.component_rows import components_of

_DEPENDENCY_ID = re.compile(r"(?<![^:,?])[0-9_]+")
"""Matches a job or element ID at the start of the text or after one of the separators `:`, `,` and `?`."""


def current_id(text: str, variables: Mapping[str, str] = os.environ) -> str:
    """Return the rerun's ID if `text` names the job or element that has these variables, or else `text`."""
    original = variables.get(ORIGINAL_JOB)
    rerun = variables.get("FOFOCA_JOB_ID")
    if not original or not rerun:
        return text
    if text == original:
        return rerun
    index = variables.get("SLURM_ARRAY_TASK_ID")
    if index is not None and text in (variables.get("SLURM_JOB_ID"), f"{original}_{index}"):
        return f"{rerun}_{index}"
    return text


def parse_current_job(text: str) -> tuple[int, Ranges]:
    """Like `parse_job`, but resolve the caller's own job with `current_id`, and a component such as `1001+1`."""
    job, elements = parse_job(current_id(text))
    _, plus, offset = text.partition("+")
    if plus and not elements:
        return job, _component_members(job, int(offset))
    return job, elements


def _component_members(job_id: int, offset: int) -> Ranges:
    """Request the indices of a component's tasks. Return () for a job whose components are not listed separately."""
    require_linux("A component's ID", or_macos=True)
    components = [component for job in AgentClient().jobs(ids=job_id) for component in components_of(job)]
    if not components:
        return ()
    if offset >= len(components):
        raise InvalidValue("job id", f"{job_id}+{offset}", f"The job has the components 0 to {len(components) - 1}.")
    return components[offset].members


def current_dependencies(text: str) -> str:
    """Apply `current_id` to the IDs in a `--dependency` value."""
    return _DEPENDENCY_ID.sub(lambda match: current_id(match[0]), text)
