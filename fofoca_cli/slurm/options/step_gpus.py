"""Determine which of a job's GPUs a step gets, and which of those each of its tasks sees.

This follows srun(1) for `--gpus` and related options, `--gres` and `--gpu-bind`. The job's step list
(srun.c) tracks which GPUs are free. Each task receives its GPUs in the standard device
visibility variables.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from fofoca_cli.slurm.options.option_parser import OptionError
from fofoca_cli.slurm.options.sizes import GPU, SHARD, gpus_of_task, requested_extras, total_gpus
from node.base.errors import InvalidValue
from node.base.notation.host_lists import parse_repeated_counts
from node.base.notation.task_layout import NODE_GPUS_VARIABLE
from scheduler.model.layout import distribute_tasks

GPU_OPTIONS = ("gpus", "gpus-per-node", "gpus-per-socket", "gpus-per-task", "gres", "tres-per-task")
INHERITED_VARIABLES = {
    "SLURM_GPUS_PER_TASK": "gpus-per-task",
    "SLURM_TRES_PER_TASK": "tres-per-task",
}
"""Job variables that steps inherit as options, unless they request GPUs themselves."""
BINDS = "Use none, closest, single:TASKS, per_task:GPUS, map_gpu:LIST or mask_gpu:LIST."
MASK = r"(0[xX])?[0-9a-fA-F]{1,16}"
VISIBILITY_SCRIPT = """case $SLURM_NODEID.$SLURM_LOCALID in %s esac
for name in CUDA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES ZE_AFFINITY_MASK; do
eval "all=\\${$name-}"
[ -z "$all" ] || export "$name=$([ -z "$own" ] || echo "$all" | cut -d, -f"$own")"
done
[ -n "$step" ] && SLURM_STEP_GPUS=$(echo "$SLURM_STEP_GPUS" | cut -d, -f"$step") || unset SLURM_STEP_GPUS
exec "$@"
"""


class NodeGpus(NamedTuple):
    """A step's part of one node."""

    tasks: int
    wanted: int | None
    """The number of GPUs, or None for shared access to all that the job has on the node."""
    of_node: int

    @property
    def visible(self) -> int:
        return self.of_node if self.wanted is None else self.wanted

    def indices(self, mask: int) -> list[int]:
        """Return the step's GPUs as indices into the job's GPUs. `mask` has one bit per exclusively assigned GPU."""
        if not mask or mask.bit_count() > self.of_node:  # In the second case, the step has reserved all of them.
            return list(range(self.visible))
        return [index for index in range(self.of_node) if mask >> index & 1][: self.visible]


def job_gpus(variables: Mapping[str, str], node_count: int) -> list[int]:
    """Return the job's number of GPUs on each of its nodes."""
    counts = parse_repeated_counts(variables.get(NODE_GPUS_VARIABLE, ""))
    if len(counts) == node_count:
        return counts
    return [int(variables.get("SLURM_GPUS_ON_NODE", 0))] * node_count


def gpu_options(step_options: Mapping[str, str], variables: Mapping[str, str]) -> dict[str, str]:
    """Return a step's options with the GPU options that it inherits from its job's `variables`."""
    options = dict(step_options)
    if "FOFOCA_MPI_LAUNCHER" in variables:  # A launcher's daemon needs the GPUs of all the ranks that it starts.
        return options
    if options.keys().isdisjoint(GPU_OPTIONS):
        options |= {option: variables[name] for name, option in INHERITED_VARIABLES.items() if name in variables}
    if "SLURM_GPU_BIND" in variables:
        options.setdefault("gpu-bind", variables["SLURM_GPU_BIND"])
    elif "SLURM_NTASKS_PER_GPU" in variables:
        options.setdefault("gpu-bind", f"single:{variables['SLURM_NTASKS_PER_GPU']}")
    return options


def divisible_gpus(options: Mapping[str, str]) -> int:
    """Return the step's total of GPUs from `--gpus`, or 0 if another option sets the count on each node."""
    others = {name: value for name, value in options.items() if name != "gpus"}
    return 0 if requested_extras(others, nodes=1, tasks=1)[GPU] else total_gpus(options)


def step_gpus(options: Mapping[str, str], job: str, tasks: Sequence[int], of_nodes: Sequence[int]) -> list[NodeGpus]:
    """Return a step's GPUs on each node, given its tasks and the job's GPUs there. Raises OptionError or InvalidValue.

    `options` come from `gpu_options`.
    """
    if options.keys().isdisjoint(GPU_OPTIONS) or requested_extras(options, nodes=1, tasks=1)[SHARD]:
        return [NodeGpus(count, None, of_node) for count, of_node in zip(tasks, of_nodes, strict=True)]
    wanted = [requested_extras(options, len(tasks), count * len(tasks))[GPU] for count in tasks]
    if total_gpus(options) and wanted[0] > min(of_nodes):
        wanted = distribute_tasks(total_gpus(options), of_nodes)
    elif divisible_gpus(options) > len(tasks):
        wanted = distribute_tasks(divisible_gpus(options), of_nodes)
    for count, of_node in zip(wanted, of_nodes, strict=True):
        if count > of_node:
            raise OptionError(
                f"error: Unable to create step for job {job}: Invalid generic resource (gres) "
                f"specification ({count} GPUs on a node, and the job has {of_node})"
            )
    return list(map(NodeGpus, tasks, wanted, of_nodes))


def with_visible_gpus(
    words: Sequence[str], options: Mapping[str, str], nodes: Sequence[NodeGpus], masks: Sequence[int]
) -> list[str]:
    """Wrap a command so that each task sees only its own GPUs. Raises InvalidValue for an invalid binding."""
    per_task = gpus_of_task(options)
    bind = options.get("gpu-bind") or (f"per_task:{per_task}" if per_task else "")
    # Most nodes are alike, so the script has a case for each local task, and lists only the nodes that differ.
    usual: dict[str, str] = {}
    exceptions: dict[str, str] = {}
    hides_gpus = False
    for position, node in enumerate(nodes):
        indices = node.indices(masks[position])
        for task in range(node.tasks):
            share = list(dict.fromkeys(_share(bind, indices, task)))
            hides_gpus |= share != list(range(node.of_node))
            fields = f"own={_cut_fields(share)} step={_cut_fields(indices)}"
            if usual.setdefault(f"*.{task}", fields) != fields:
                exceptions[f"{position}.{task}"] = fields
    if not hides_gpus:
        return list(words)
    cases = (f"{pattern}) {fields};;" for pattern, fields in (exceptions | usual).items())
    return ["/bin/sh", "-c", VISIBILITY_SCRIPT % " ".join(cases), "srun", *words]


def _cut_fields(indices: Sequence[int]) -> str:
    return ",".join(str(index + 1) for index in indices)


def _share(bind: str, indices: Sequence[int], task: int) -> Iterator[int]:
    """Yield the step's GPUs that are visible to one task on a node."""
    kind, _, value = re.sub(r"^(quiet|verbose|q|v),?", "", bind).partition(":")
    if kind in ("", "none", "closest"):
        yield from indices
    elif kind == "mask_gpu" and re.fullmatch(rf"{MASK}(,{MASK})*", value):
        masks = value.split(",")
        yield from (index for bit, index in enumerate(indices) if int(masks[task % len(masks)], 16) >> bit & 1)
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
