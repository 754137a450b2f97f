"""Job steps: the distribution of a step's tasks over the job's nodes, and the launch specification for each node.

This module interprets `srun`'s step options and encodes the specification that srun.c reads. It
starts no processes.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from node.base.errors import InvalidValue
from node.base.notation.host_lists import expand_hosts, format_repeated_counts, hosts_in_order, parse_repeated_counts
from node.base.notation.task_layout import distribute_tasks, task_slots
from node.base.notation.task_ranges import format_ranges, parse_job
from node.command_support.umask import current_umask
from node.slurm.options.option_parser import OptionError, OptionSupport, OptionTable, ParsedOptions, check_support
from node.slurm.options.option_warnings import value_warnings
from node.slurm.own_job import current_id
from node.slurm.syntax import parse_time
from scheduler.model.ranges import union_ranges

PROGRAM = "/run/fofoca/bin/srun"
"""The path of the launcher inside every job of a host user."""
RANKS_VARIABLE = "FOFOCA_COMPONENT_RANKS"
"""Passes `FIRST_RANK,ALL_TASKS` to the srun that runs one component of a heterogeneous step."""
EXACT_OPTIONS = ("cpus-per-task", "exact", "exclusive")
"""The options with which a step gets only the cores that it requests."""
TASKS_MAX = 4_096
"""The maximum number of a step's tasks on one node."""
STEP_OPTIONS = frozenset({
    "chdir", "cpus-per-task", "distribution", "epilog", "error", "exclude", "export", "gpu-bind", "gpus",
    "gpus-per-node", "gpus-per-socket", "gpus-per-task", "gres", "het-group", "input", "job-name", "jobid",
    "kill-on-bad-exit", "label", "mpi", "multi-prog", "nodelist", "nodes", "ntasks", "ntasks-per-node", "open-mode",
    "output", "overlap", "oversubscribe", "preserve-env", "prolog", "pty", "quiet", "quit-on-interrupt", "relative",
    "task-epilog", "task-prolog", "test-only", "time", "tres-per-task", "verbose", "wait", "whole", "cpu-bind",
    "exact", "exclusive", "hint", "overcommit", "propagate", "threads-per-core", "mem", "mem-per-cpu", "bcast",
    "disable-status",
})  # fmt: skip
"""The srun options that apply to a step. The others apply only when srun creates a job."""
TOO_MANY_NODES = "error: Unable to create step for job {}: Node count specification invalid"


class SlurmAllocation(NamedTuple):
    """A running job, as described by its environment variables."""

    job: str
    nodes: tuple[str, ...]
    shown: tuple[str, ...]
    """The job's nodes that a step may use."""
    tasks: int
    """The requested number of tasks, or 0 for the default of one per node."""
    variables: Mapping[str, str]

    @classmethod
    def read(cls, variables: Mapping[str, str]) -> SlurmAllocation:
        """Read a job's environment.

        In a step that launches MPI programs, SLURM_JOB_NODELIST has only the step's nodes.
        """
        listed = expand_hosts(variables.get("SLURM_JOB_NODELIST") or variables.get("SLURM_NODELIST", "localhost"))
        nodes = tuple(filter(None, variables.get("FOFOCA_NODES", "").split(","))) or tuple(listed)
        usable_nodes = tuple(node for node in nodes if node in listed)
        job = variables.get("SLURM_ARRAY_JOB_ID") or str(parse_job(variables["SLURM_JOB_ID"])[0])
        return cls(current_id(job, variables), nodes, usable_nodes, int(variables.get("SLURM_NTASKS", 0)), variables)

    def unequal_cpus(self) -> list[int]:
        """Return the job's CPU count on each of `nodes`, or [] if it is the same on all."""
        cpus = parse_repeated_counts(self.variables.get("SLURM_JOB_CPUS_PER_NODE", ""))
        return cpus if len(cpus) == len(self.nodes) and len(set(cpus)) > 1 else []


class StepRequest(NamedTuple):
    """A step's task and node counts.

    `nodes` optionally selects specific nodes by their index in the job's node list.
    """

    tasks: int
    node_count: int
    nodes: tuple[int, ...] = ()
    cpus_per_task: int = 1
    cyclic: bool = False
    first_rank: int = 0
    all_tasks: int = 0
    """The task count over all components if the step is part of a heterogeneous one, or else 0."""
    shares: tuple[int, ...] = ()
    """The task count on each of `nodes`, if an even spread would not fit."""

    @property
    def rank_count(self) -> int:
        return self.all_tasks or self.tasks

    @property
    def tasks_per_node(self) -> list[int]:
        return list(self.shares) or distribute_tasks(self.tasks, [1] * self.node_count)

    @property
    def ranks(self) -> list[list[int]]:
        return [list(ranks) for ranks in _distribute_ranks(self)]

    def ranks_on(self, node_index: int) -> Sequence[int]:
        """Return the ranks on one node, in block or cyclic distribution."""
        return _distribute_ranks(self)[node_index]


@lru_cache(maxsize=1)
def _distribute_ranks(request: StepRequest) -> Sequence[Sequence[int]]:
    """Return the ranks on each node. The result is cached because every node's launch specification needs it."""
    counts = request.tasks_per_node
    slots = [(turn, node_index) for node_index, count in enumerate(counts) for turn in range(count)]
    if request.cyclic:
        slots.sort()
    ranks: list[list[int]] = [[] for _ in counts]
    for rank, (_, node_index) in enumerate(slots, request.first_rank):
        ranks[node_index].append(rank)
    return ranks


def step_request(parsed: ParsedOptions, allocation: SlurmAllocation) -> StepRequest:
    """Compute a step's share of its job. Raises OptionError, with srun's message, if the job cannot provide it."""
    if "time" in parsed:
        parse_time(parsed.get("time"))  # validate before a step ID is used up
    named = _named_nodes(parsed, allocation)
    nodes = _number(parsed, "nodes")
    per_node = _number(parsed, "ntasks-per-node")
    cpus = _number(parsed, "cpus-per-task")
    fills_nodes = bool(cpus) and not (per_node or allocation.tasks or "ntasks" in parsed)
    if fills_nodes:
        per_node = _job_number(allocation, "SLURM_JOB_CPUS_PER_NODE") // cpus
    tasks = _number(parsed, "ntasks") or (nodes or len(named) or len(allocation.shown)) * per_node or 0
    tasks = tasks or max(allocation.tasks, nodes, len(named)) or len(allocation.shown)
    count = len(named) or nodes or min(len(allocation.shown), tasks if not per_node else -(-tasks // per_node))
    if count > len(allocation.shown) or (nodes and named and nodes > len(named)):
        raise OptionError(TOO_MANY_NODES.format(allocation.job))
    count = min(count, tasks)
    distribution = parsed.get("distribution") or allocation.variables.get("SLURM_DISTRIBUTION", "")
    first_rank, _, all_tasks = allocation.variables.get(RANKS_VARIABLE, "0,0").partition(",")
    request = StepRequest(
        first_rank=int(first_rank),
        all_tasks=int(all_tasks),
        tasks=tasks,
        node_count=count,
        nodes=named[:count],
        cpus_per_task=cpus or _job_number(allocation, "SLURM_CPUS_PER_TASK"),
        cyclic=distribution.split(":")[0].split(",")[0].lower() == "cyclic",
    )
    if "ntasks-per-node" not in parsed and (node_cpus := allocation.unequal_cpus()):
        request = _on_unequal_nodes(request, task_slots(node_cpus, request.cpus_per_task), fills_nodes)
    if max(request.tasks_per_node) > TASKS_MAX:
        raise OptionError(f"error: at most {TASKS_MAX} tasks of a step run on one node")
    return request


def _on_unequal_nodes(request: StepRequest, slots: Sequence[int], fills_nodes: bool) -> StepRequest:
    """Return the request with each node's share, unless enough nodes have slots for an even spread."""
    largest = sorted(range(len(slots)), key=lambda index: -slots[index])[: request.node_count]
    nodes = request.nodes or tuple(sorted(largest))
    own_slots = [slots[index] for index in nodes]
    if not fills_nodes and min(own_slots) >= max(request.tasks_per_node):
        return request
    tasks = sum(own_slots) if fills_nodes else request.tasks
    return request._replace(tasks=tasks, nodes=nodes, shares=tuple(distribute_tasks(tasks, own_slots)))


def node_variables(
    parsed: ParsedOptions, request: StepRequest, allocation: SlurmAllocation, nodes: Sequence[int]
) -> list[dict[str, str]]:
    """Return the variables that differ between the nodes of a step."""
    node_cpus = allocation.unequal_cpus()
    if not node_cpus:
        return [{} for _ in nodes]
    counts = [node_cpus[index] for index in nodes]
    if any(name in parsed for name in EXACT_OPTIONS):
        counts = [request.cpus_per_task * tasks for tasks in request.tasks_per_node]
    return [{"SLURM_CPUS_ON_NODE": str(count)} for count in counts]


def ignored_option_warnings(parsed: ParsedOptions, table: OptionTable) -> list[str]:
    """Return warnings for options that a step ignores. Raises OptionError for an unsupported option."""
    warnings = check_support(parsed, table)
    for name in parsed.values.keys() & {"image", "sandbox"}:
        raise OptionError(f"--{name} is not supported: a step uses its job's {name}")
    used = (name for name in parsed.values if table.options[name].meaning is OptionSupport.USED)
    others = [f"--{name}" for name in used if name not in STEP_OPTIONS]
    warnings += value_warnings({name: parsed.get(name) for name in ("distribution", "hint") if name in parsed})
    return warnings + [f"{name} is ignored: a step uses its job's settings" for name in others]


def describe_options(parsed: ParsedOptions) -> list[str]:
    """Return the option list that srun prints with -v. Other tools parse these lines."""
    values = dict(sorted(parsed.values.items()))
    values["verbose"] = parsed.get("verbose") or str(len(parsed.lists.get("verbose", ())) or 1)
    if limit_s := parse_time(parsed.get("time", "0")):
        minutes, seconds = divmod(int(limit_s), 60)
        values["time"] = f"{minutes // 60:02}:{minutes % 60:02}:{seconds:02}"
    rule = f"{'-' * 20} {'-' * 20}"
    return ["defined options", rule, *(f"{name:<20}: {value or 'set'}" for name, value in values.items()), rule]


def describe_launch(
    allocation: SlurmAllocation, request: StepRequest, step: int, node_indices: Sequence[int]
) -> list[str]:
    """Return the lines that srun prints with -v about the job's nodes and the placement of a step's tasks."""
    messages = [f"jobid {allocation.job}: nodes({len(allocation.nodes)}):`{hosts_in_order(allocation.nodes)}'"]
    for node_index, ranks in zip(node_indices, request.ranks, strict=True):
        spans = format_ranges(union_ranges((rank, rank) for rank in ranks))
        where = f"on host {allocation.nodes[node_index]}, {len(ranks)} tasks: {spans}"
        messages.append(f"launching StepId={allocation.job}.{step} {where}")
    return messages


def _named_nodes(parsed: ParsedOptions, allocation: SlurmAllocation) -> tuple[int, ...]:
    if "nodelist" in parsed:
        names = expand_hosts(parsed.get("nodelist"))
        missing = [name for name in names if name not in allocation.shown]
        if missing:
            raise OptionError(
                f"error: Unable to create step for job {allocation.job}: Requested node configuration is not available"
                f" ({', '.join(missing)} not in the allocation)"
            )
        return tuple(allocation.nodes.index(name) for name in dict.fromkeys(names))
    without = set(expand_hosts(parsed.get("exclude"))) if "exclude" in parsed else set()
    first = _number(parsed, "relative")
    if not without and not first and allocation.shown == allocation.nodes:
        return ()
    return tuple(allocation.nodes.index(name) for name in allocation.shown[first:] if name not in without)


def _job_number(allocation: SlurmAllocation, variable: str) -> int:
    """Return the first number in a job variable such as 4(x2),8, or 1 if there is none."""
    match = re.match(r"[1-9]\d{0,8}", allocation.variables.get(variable, ""), re.ASCII)
    return int(match[0]) if match else 1


def _number(parsed: ParsedOptions, name: str) -> int:
    """Parse an integer option, or return 0 if it is absent. For a node range such as 1-4, return the minimum."""
    text = parsed.get(name).partition("-")[0] if name == "nodes" else parsed.get(name)
    if not text:
        return 0
    if not re.fullmatch(r"\d{1,9}", text, re.ASCII):
        raise InvalidValue(name, parsed.get(name), "The value must be a non-negative integer.")
    return int(text)


def step_variables(
    parsed: ParsedOptions, request: StepRequest, step: int, names: Sequence[str], job_name: str
) -> dict[str, str]:
    """Return the `SLURM_*` variables that are the same for all tasks of a step."""
    per_node = format_repeated_counts(request.tasks_per_node)
    exact = any(name in parsed for name in EXACT_OPTIONS)
    values = {
        "STEP_ID": step,
        "STEPID": step,
        "STEP_NUM_NODES": len(names),
        "STEP_NUM_TASKS": request.rank_count,
        "STEP_NODELIST": hosts_in_order(names),
        "STEP_TASKS_PER_NODE": per_node,
        "TASKS_PER_NODE": per_node,
        "NTASKS": request.rank_count,
        "NPROCS": request.rank_count,
        "NNODES": len(names),
        "NTASKS_PER_NODE": parsed.get("ntasks-per-node") or None,
        "CPUS_PER_TASK": parsed.get("cpus-per-task") or None,
        "CPUS_ON_NODE": request.cpus_per_task * max(request.tasks_per_node) if exact else None,
        "DISTRIBUTION": "cyclic" if request.cyclic else "block",
        "JOB_NAME": parsed.get("job-name") or job_name,
        "LABELIO": 1 if "label" in parsed else None,
        "OVERCOMMIT": 1 if "overcommit" in parsed else None,
        "UMASK": f"{current_umask():04o}",
        **dict.fromkeys(("LAUNCH_NODE_IPADDR", "SRUN_COMM_HOST"), _own_address(names)),
        **dict.fromkeys(("SRUN_COMM_PORT", "STEP_LAUNCHER_PORT"), 0),  # srun does not listen
    }
    return {f"SLURM_{name}": str(value) for name, value in values.items() if value is not None} | {"SRUN_DEBUG": "3"}


def _own_address(nodes: Sequence[str]) -> str:
    """Return the address at which a step's nodes reach this process. Scripts use it for a rendezvous."""
    import socket

    # Debian resolves a host's own name to a loopback address, so another node's name shows the route.
    for name in [node for node in nodes if node != os.environ.get("SLURMD_NODENAME")][:1]:
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:  # the name may not resolve
            probe.connect((name, 1))  # sends nothing
            return str(probe.getsockname()[0])
    return "127.0.0.1"


def kills_on_bad_exit(parsed: ParsedOptions) -> bool:
    """Return whether a failed task stops the other tasks."""
    return parsed.get("kill-on-bad-exit", "0") != "0"


def encode_launch_spec(
    parsed: ParsedOptions,
    request: StepRequest,
    step: int,
    node_index: int,
    environment: Mapping[str, str],
    directory: str,
    umask: int = 0o022,
    limits: str = "",
) -> bytes:
    """Encode the launch specification that `srun --part` reads on the step's node with index `node_index`."""
    texts = "".join(f"{text}\0" for text in _texts(parsed, request, step, node_index, environment))
    texts += f"C{directory}\0d{os.path.join(directory, parsed.get('chdir')) if 'chdir' in parsed else directory}\0"
    texts += f"u{umask:o}\0R{limits}\0"
    content = texts.encode("utf-8", "surrogateescape")
    return b"%d\n%b" % (len(content), content)


def binding_directives(parsed: ParsedOptions, request: StepRequest) -> Iterator[str]:
    """Yield the directives that srun_binding.c needs to bind a step's tasks to cores."""
    yield f"c{request.cpus_per_task}"
    for letter, name in (("b", "cpu-bind"), ("h", "hint")):
        if name in parsed:
            yield letter + parsed.get(name)
    if threads := _number(parsed, "threads-per-core"):
        yield f"T{threads}"
    if any(name in parsed for name in EXACT_OPTIONS):
        yield "x"
    if "overlap" in parsed or "oversubscribe" in parsed:
        yield "O"


def _texts(
    parsed: ParsedOptions, request: StepRequest, step: int, node_index: int, environment: Mapping[str, str]
) -> Iterator[str]:
    yield from (f"V{name}={value}" for name, value in environment.items())
    yield from (f"r{rank}" for rank in request.ranks_on(node_index))
    yield from (f"W{word}" for word in parsed.words)
    yield from (f"n{request.rank_count}", f"s{step}", f"N{node_index}")
    for letter, name in (("i", "input"), ("o", "output"), ("e", "error"), ("w", "wait")):
        if name in parsed:
            yield letter + parsed.get(name)
    for letter, name in (("l", "label"), ("q", "quiet")):
        if name in parsed:
            yield letter
    yield from binding_directives(parsed, request)
    if kills_on_bad_exit(parsed):
        yield "k"
    if (parsed.get("open-mode") or environment.get("SLURM_OPEN_MODE", "")).startswith("a"):
        yield "a"
    if "time" in parsed and (limit_s := parse_time(parsed.get("time"))):
        yield f"t{int(limit_s)}"
