"""Determine which of a job's GPUs a step gets, and which of those each of its tasks sees.

This follows srun(1) for `--gpus` and related options, `--gres` and `--gpu-bind`. The job's step list
(srun.c) tracks which GPUs are free. Each task receives its GPUs in the standard device
visibility variables.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from node.base.errors import InvalidValue
from node.slurm.options.option_parser import OptionError
from node.slurm.options.sizes import GPU, gpus_of_task, requested_extras

GPU_OPTIONS = ("gpus", "gpus-per-node", "gpus-per-socket", "gpus-per-task", "gres", "tres-per-task")
INHERITED_VARIABLES = {
    "SLURM_GPUS_PER_TASK": "gpus-per-task",
    "SLURM_TRES_PER_TASK": "tres-per-task",
    "SLURM_GPU_BIND": "gpu-bind",
}
"""Job variables that steps inherit as options."""
BINDS = "Use none, closest, single:TASKS, per_task:GPUS or map_gpu:LIST."
VISIBILITY_SCRIPT = """case $SLURM_LOCALID in %s esac
for name in CUDA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES ZE_AFFINITY_MASK; do
eval "all=\\${$name-}"
[ -z "$all" ] || export "$name=$([ -z "$own" ] || echo "$all" | cut -d, -f"$own")"
done
exec "$@"
"""


class StepGpus(NamedTuple):
    """A step's GPU request. `wanted` is the count per node, or None for shared access to all of the job's GPUs."""

    wanted: int | None
    of_node: int
    bind: str = ""

    def indices(self, mask: int) -> list[int]:
        """Return the step's GPUs as indices into the job's GPUs. `mask` has one bit per exclusively assigned GPU."""
        given = [index for index in range(self.of_node) if mask >> index & 1]
        return given or list(range(self.of_node if self.wanted is None else min(self.wanted, self.of_node)))


def step_gpus(step_options: Mapping[str, str], variables: Mapping[str, str], nodes: int, tasks: int) -> StepGpus:
    """Derive a step's GPU request from its options and its job's `variables`. Raises OptionError or InvalidValue."""
    requests_gpus = any(name in step_options for name in GPU_OPTIONS)
    inherited = {option: variables[name] for name, option in INHERITED_VARIABLES.items() if name in variables}
    options = {**({} if requests_gpus else inherited), **step_options}
    node_gpus = int(variables.get("SLURM_GPUS_ON_NODE", 0))
    has_request = any(name in options for name in GPU_OPTIONS)
    count = requested_extras(options, nodes, tasks)[GPU] if has_request else None
    if count and count > node_gpus and (node_gpus or "SLURM_GPUS" not in variables):
        raise OptionError(
            f"error: Unable to create step for job {variables.get('SLURM_JOB_ID')}: Invalid generic resource (gres) "
            f"specification ({count} GPUs on a node, and the job has {node_gpus})"
        )
    per_task = gpus_of_task(options)
    return StepGpus(
        count if node_gpus else None, node_gpus, options.get("gpu-bind") or (f"per_task:{per_task}" if per_task else "")
    )


def with_visible_gpus(words: Sequence[str], gpus: StepGpus, mask: int, tasks: int) -> list[str]:
    """Wrap a command so that each task sees only its own GPUs.

    `tasks` is the highest number of tasks on one node. Raises InvalidValue for an invalid binding.
    """
    indices = gpus.indices(mask)
    shares = [list(dict.fromkeys(_share(gpus.bind, indices, task))) for task in range(tasks)]
    if not gpus.of_node or all(share == list(range(gpus.of_node)) for share in shares):
        return list(words)
    cases = (f"{task}) own={','.join(str(index + 1) for index in share)};;" for task, share in enumerate(shares))
    return ["/bin/sh", "-c", VISIBILITY_SCRIPT % " ".join(cases), "srun", *words]


def _share(bind: str, indices: Sequence[int], task: int) -> Iterator[int]:
    """Yield the step's GPUs that are visible to one task on a node."""
    kind, _, value = re.sub(r"^(quiet|verbose|q|v),?", "", bind).partition(":")
    if kind in ("", "none", "closest"):
        yield from indices
    elif not re.fullmatch(r"\d{1,4}(,\d{1,4})*", value) or (kind != "map_gpu" and not value.strip("0")):
        raise InvalidValue("gpu-bind", bind, BINDS)
    elif not indices:
        return
    elif kind == "map_gpu":
        mapping = value.split(",")
        yield indices[int(mapping[task % len(mapping)]) % len(indices)]
    elif kind == "single":
        yield indices[task // int(value) % len(indices)]
    elif kind == "per_task":
        count = int(value)
        yield from (indices[index % len(indices)] for index in range(task * count, (task + 1) * count))
    else:
        raise InvalidValue("gpu-bind", bind, BINDS)
