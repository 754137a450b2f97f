"""Job steps: the distribution of a step's tasks over the job's nodes, and the launch specification for each node.

This module interprets `srun`'s step options and encodes the specification that srun.c reads. It
starts no processes.
"""

import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple
lazy import socket

from fofoca.local_system import current_umask
from fofoca_cli.slurm.options.distribution import Distribution, arbitrary_hosts, parse_distribution
from fofoca_cli.slurm.options.option_parser import OptionError, OptionSupport, OptionTable, ParsedOptions, check_support
from fofoca_cli.slurm.options.option_warnings import NETWORKS, value_warnings
from fofoca_cli.slurm.options.sizes import GPU, gpus_of_task, node_range, requested_extras, total_gpus
from fofoca_cli.slurm.options.step_gpus import GPU_OPTIONS, NodeGpus, gpu_options, job_gpus, step_gpus
from fofoca_cli.slurm.own_job import current_id
from fofoca_cli.slurm.syntax import parse_time
from node.base.errors import InvalidValue
from node.base.notation.host_lists import expand_hosts, format_repeated_counts, hosts_in_order, parse_repeated_counts
from node.base.notation.task_ranges import format_ranges, parse_job
from scheduler.model.layout import Counts, Slots, choose_layout, distribute_tasks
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
    "disable-status", "use-min-nodes",
})  # fmt: skip
"""The srun options that apply to a step. The others apply only when srun creates a job."""
TOO_MANY_NODES = "Node count specification invalid"
UNAVAILABLE = "Requested node configuration is not available"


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

    @property
    def cpus(self) -> list[int]:
        """The job's CPU count on each of `nodes`."""
        cpus = parse_repeated_counts(self.variables.get("SLURM_JOB_CPUS_PER_NODE", "")) or [1]
        return cpus if len(cpus) == len(self.nodes) else cpus[:1] * len(self.nodes)

    def refusal(self, reason: str) -> OptionError:
        return OptionError(f"error: Unable to create step for job {self.job}: {reason}")


class StepRequest(NamedTuple):
    """A step's task and node counts.

    The step runs on the first `node_count` of `nodes` that are free. These are indices into the job's node list, and
    all of the job's nodes if the tuple is empty.
    """

    tasks: int
    node_count: int
    nodes: tuple[int, ...] = ()
    cpus_per_task: int = 1
    cyclic: bool = False
    """Whether the nodes take turns, instead of each getting one block of ranks."""
    first_rank: int = 0
    all_tasks: int = 0
    """The task count over all components if the step is part of a heterogeneous one, or else 0."""
    shares: tuple[int, ...] = ()
    """The task count on each of `nodes`, if an even spread would not fit."""
    distribution: Distribution = Distribution("block")
    turns: tuple[int, ...] = ()
    """The position in `nodes` of each rank, for an arbitrary distribution."""
    is_flexible: bool = False
    """Whether the step can have other task counts on its nodes, while other steps occupy the planned ones."""
    gpus: tuple[int, ...] = ()
    """The number of GPUs that the step has claimed on each of `nodes`, or () before its claim."""

    @property
    def rank_count(self) -> int:
        return self.all_tasks or self.tasks

    @property
    def tasks_per_node(self) -> list[int]:
        return list(self.shares) or distribute_tasks(self.tasks, [1] * self.node_count)

    @property
    def ranks(self) -> list[list[int]]:
        return [list(ranks) for ranks in _distribute_ranks(self)]

    def pinned(self) -> StepRequest:
        """Return the request for exactly the planned nodes and task counts, even if other steps occupy them."""
        return self._replace(nodes=(self.nodes or tuple(range(self.node_count)))[: self.node_count], is_flexible=False)

    def ranks_on(self, node_index: int) -> Sequence[int]:
        """Return the ranks on one node, in block or cyclic distribution."""
        return _distribute_ranks(self)[node_index]


@lru_cache(maxsize=1)
def _distribute_ranks(request: StepRequest) -> Sequence[Sequence[int]]:
    """Return the ranks on each node. The result is cached because every node's launch specification needs it."""
    counts = request.tasks_per_node
    slots = [(turn, node_index) for node_index, count in enumerate(counts) for turn in range(count)]
    if request.cyclic and request.turns:
        slots = list(enumerate(request.turns))
    elif request.cyclic:
        slots.sort(key=lambda slot: slot[0] // request.distribution.plane_size)
    ranks: list[list[int]] = [[] for _ in counts]
    for rank, (_, node_index) in enumerate(slots, request.first_rank):
        ranks[node_index].append(rank)
    return ranks


def step_request(parsed: ParsedOptions, allocation: SlurmAllocation) -> StepRequest:
    """Compute a step's share of its job. Raises OptionError, with srun's message, if the job cannot provide it."""
    if "time" in parsed:
        parse_time(parsed.get("time"))  # validate before a step ID is used up
    distribution = _distribution(parsed, allocation)
    first_rank, _, all_tasks = allocation.variables.get(RANKS_VARIABLE, "0,0").partition(",")
    cpus_per_task = _number(parsed, "cpus-per-task") or _job_number(allocation, "SLURM_CPUS_PER_TASK")
    hosts = arbitrary_hosts({**parsed.values, "distribution": distribution.name})
    request = _on_hosts(parsed, allocation, hosts) if hosts else _choose_nodes(parsed, allocation, cpus_per_task)
    if max(request.tasks_per_node) > TASKS_MAX:
        raise OptionError(f"error: at most {TASKS_MAX} tasks of a step run on one node")
    if "ntasks" in parsed and "overcommit" not in parsed:
        _check_cpus(request, allocation, _number(parsed, "cpus-per-task") or 1)
    return request._replace(
        first_rank=int(first_rank),
        all_tasks=int(all_tasks),
        cpus_per_task=cpus_per_task,
        cyclic=bool(distribution.plane_size or hosts),
        distribution=distribution,
    )


def _distribution(parsed: ParsedOptions, allocation: SlurmAllocation) -> Distribution:
    text = parsed.get("distribution") or allocation.variables.get("SLURM_DISTRIBUTION") or "block"
    if text == "plane":
        text = f"plane={_job_number(allocation, 'SLURM_DIST_PLANESIZE')}"
    return parse_distribution(text)


def _check_cpus(request: StepRequest, allocation: SlurmAllocation, cpus_per_task: int) -> None:
    job_cpus = allocation.cpus
    cpus = [job_cpus[node] for node in request.nodes] or job_cpus
    available = sum(sorted(cpus)[-request.node_count :])
    if request.tasks * cpus_per_task > available and "SLURM_OVERCOMMIT" not in allocation.variables:
        advice = f"the job has {available} on the step's nodes, so use fewer tasks or --overcommit"
        raise allocation.refusal(f"More processors requested than permitted ({advice})")


def _on_hosts(parsed: ParsedOptions, allocation: SlurmAllocation, hosts: Sequence[str]) -> StepRequest:
    """Return the request for a step whose ranks run on the given hosts, in that order."""
    tasks = _number(parsed, "ntasks") or len(hosts)
    if tasks > len(hosts):
        raise allocation.refusal(f"the host list has {len(hosts)} entries for {tasks} tasks")
    shares = Counter(hosts[:tasks])
    nodes = _indices_of(list(shares), _permitted_nodes(parsed, allocation), allocation)
    turns = tuple(map(list(shares).index, hosts[:tasks]))
    return StepRequest(tasks, len(nodes), nodes=tuple(nodes), shares=tuple(shares.values()), turns=turns)


def _choose_nodes(parsed: ParsedOptions, allocation: SlurmAllocation, cpus_per_task: int) -> StepRequest:
    """Lay out a step on the job's resources. An even step can use any of the nodes that are large enough."""
    nodes, required = _candidates(parsed, allocation)
    capacity = _capacity(parsed, allocation, cpus_per_task)
    counts = _counts(parsed, allocation, [capacity[node] for node in nodes], required)
    required = min(required, counts.most_nodes)
    # Tasks can share cores, so each node can run one, and a step that is too large gets the largest nodes.
    slots = [Slots(max(1, capacity[node].tasks), capacity[node].gpus) for node in nodes]
    positions = list(choose_layout(counts, slots, required))
    if not positions:
        largest_first = sorted(range(required, len(nodes)), key=slots.__getitem__, reverse=True)
        positions = sorted([*range(required), *largest_first][: counts.most_nodes])
    chosen = tuple(nodes[position] for position in positions)
    request = StepRequest(counts.tasks, len(chosen), nodes=chosen)

    shares = _recorded_shares(parsed, allocation, request)
    if not shares and "ntasks-per-node" not in parsed:
        request = request._replace(is_flexible=True)
        shares = distribute_tasks(counts.tasks, [slots[position].tasks for position in positions])
    if shares and shares != request.tasks_per_node:
        return request._replace(shares=tuple(shares))

    tasks = min(max(request.tasks_per_node), max(capacity[node].tasks for node in nodes))
    gpus = -(-counts.gpus // len(chosen))
    able = tuple(node for node in nodes if capacity[node].tasks >= tasks and capacity[node].gpus >= gpus)
    if required or len(able) < len(chosen):
        return request
    return request._replace(nodes=() if able == tuple(range(len(allocation.nodes))) else able)


def _recorded_shares(parsed: ParsedOptions, allocation: SlurmAllocation, request: StepRequest) -> list[int]:
    """Return the job's own task counts if the step runs all of the job's tasks on all its nodes, or else []."""
    recorded = parse_repeated_counts(allocation.variables.get("SLURM_TASKS_PER_NODE", ""))
    if not len(recorded) == len(allocation.nodes) == request.node_count:
        return []
    if not sum(recorded) == allocation.tasks == request.tasks:
        return []
    if 0 < _number(parsed, "ntasks-per-node") < max(recorded):
        return []
    if _number(parsed, "cpus-per-task") > _job_number(allocation, "SLURM_CPUS_PER_TASK"):
        return []
    return [recorded[node] for node in request.nodes]


def _capacity(parsed: ParsedOptions, allocation: SlurmAllocation, cpus_per_task: int) -> list[Slots]:
    """Return how many of the step's tasks fit on each of the job's nodes, with the node's GPUs."""
    options = gpu_options(parsed.values, allocation.variables)
    gpus_per_task = gpus_of_task(options)
    gpus_min = 1 if total_gpus(options) else requested_extras(options, nodes=1, tasks=1)[GPU]
    capacity = []
    for cpus, gpus in zip(allocation.cpus, job_gpus(allocation.variables, len(allocation.nodes)), strict=True):
        tasks = cpus // cpus_per_task
        if gpus_per_task:
            tasks = min(tasks, gpus // gpus_per_task)
        capacity.append(Slots(tasks if gpus >= gpus_min else 0, gpus))
    return capacity


def _counts(parsed: ParsedOptions, allocation: SlurmAllocation, capacity: Sequence[Slots], required: int) -> Counts:
    """Return a step's tasks and range of nodes. `capacity` is that of its candidates, with the required ones first."""
    per_node = _number(parsed, "ntasks-per-node")
    if parsed.get("nodes"):
        nodes_min, nodes_max = node_range(parsed.get("nodes"))
        if nodes_min > len(capacity) and _number(parsed, "relative"):
            cause = f"--relative={parsed.get('relative')} leaves {len(capacity)} of the job's nodes"
            raise OptionError(f"error: {TOO_MANY_NODES}: {cause}, but the step needs {nodes_min}")
        if nodes_min > len(capacity):
            raise allocation.refusal(TOO_MANY_NODES)
        nodes_max = min(nodes_max, len(capacity))
        takes_most = "use-min-nodes" not in parsed
        nodes_min = nodes_max if takes_most else max(nodes_min, required)
    else:
        nodes_min = required or len(capacity)
        nodes_max = nodes_min
    has_node_count = "nodes" in parsed or required

    tasks = _number(parsed, "ntasks") or nodes_min * per_node
    if not tasks and allocation.tasks:
        tasks = max(allocation.tasks, nodes_min if has_node_count else 1)
    elif not tasks and "cpus-per-task" in parsed:
        filled = [*capacity[:required], *sorted(capacity[required:], reverse=True)][:nodes_min]
        tasks = sum(max(1, node.tasks) for node in filled)
    elif not tasks:
        tasks = nodes_min
    if per_node and not has_node_count:
        nodes_min = min(nodes_min, -(-tasks // per_node))
        nodes_max = nodes_min
    gpus = total_gpus(parsed.values)
    return Counts(min(nodes_min, tasks), nodes_max, tasks, gpus=max(gpus, min(nodes_min, tasks)) if gpus else 0)


def gpus_on_nodes(
    parsed: ParsedOptions, request: StepRequest, allocation: SlurmAllocation, nodes: Sequence[int] = ()
) -> list[NodeGpus]:
    """Return a step's GPUs on each of its `nodes`, or on its first candidates. Raises OptionError or InvalidValue."""
    gpus = job_gpus(allocation.variables, len(allocation.nodes))
    of_nodes = [gpus[node] for node in nodes or request.nodes] or gpus
    options = gpu_options(parsed.values, allocation.variables)
    if request.gpus:
        return list(map(NodeGpus, request.tasks_per_node, request.gpus, of_nodes))
    return step_gpus(options, allocation.job, request.tasks_per_node, of_nodes[: request.node_count])


def node_variables(
    parsed: ParsedOptions, request: StepRequest, allocation: SlurmAllocation, nodes: Sequence[int]
) -> list[dict[str, str]]:
    """Return the variables that can differ between the nodes of a step."""
    job_cpus = allocation.cpus
    is_exact = any(name in parsed for name in EXACT_OPTIONS)
    all_variables = []
    for node, share in zip(nodes, gpus_on_nodes(parsed, request, allocation, nodes), strict=True):
        variables = {}
        if len(set(job_cpus)) > 1:
            variables["SLURM_CPUS_ON_NODE"] = str(request.cpus_per_task * share.tasks if is_exact else job_cpus[node])
        if share.of_node or "SLURM_GPUS_ON_NODE" in allocation.variables:
            variables["SLURM_GPUS_ON_NODE"] = str(share.visible)
        all_variables.append(variables)
    return all_variables


def ignored_option_warnings(parsed: ParsedOptions, table: OptionTable) -> list[str]:
    """Return warnings for options that a step ignores. Raises OptionError for an unsupported option."""
    warnings = check_support(parsed, table)
    for name in parsed.values.keys() & {"image", "sandbox"}:
        raise OptionError(f"--{name} is not supported: a step uses its job's {name}")
    if parsed.get("network") in NETWORKS:
        raise OptionError("--network is not supported: a step uses its job's network")
    if "ntasks-per-gpu" in parsed and not _repeats_tasks_per_gpu(parsed):
        raise OptionError("--ntasks-per-gpu of a step is not supported: use --ntasks and --gpu-bind=single:N")
    used = (name for name in parsed.values if table.options[name].meaning is OptionSupport.USED)
    others = [f"--{name}" for name in used if name not in (*STEP_OPTIONS, "clusters", "constraint", "ntasks-per-gpu")]
    warnings += value_warnings({name: parsed.get(name) for name in ("distribution", "hint") if name in parsed})
    return warnings + [f"{name} is ignored: a step uses its job's settings" for name in others]


def _repeats_tasks_per_gpu(parsed: ParsedOptions) -> bool:
    """Return whether a step's --ntasks-per-gpu has the effect that it inherits from its job anyway."""
    is_resized = "ntasks" not in parsed and not parsed.values.keys().isdisjoint(("nodes", *GPU_OPTIONS))
    return parsed.get("ntasks-per-gpu") == os.environ.get("SLURM_NTASKS_PER_GPU") and not is_resized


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


def _candidates(parsed: ParsedOptions, allocation: SlurmAllocation) -> tuple[list[int], int]:
    """Return the nodes that a step may use, and how many of the first ones it must use."""
    permitted = _permitted_nodes(parsed, allocation)
    names = list(dict.fromkeys(expand_hosts(parsed.get("nodelist")))) if parsed.get("nodelist") else []
    nodes_max = node_range(parsed.get("nodes"))[1] if parsed.get("nodes") else len(names)
    if len(names) > min(nodes_max, _number(parsed, "ntasks") or nodes_max):  # The list offers a choice.
        own_names = [name for name in names if name in allocation.shown]
        return _indices_of(own_names or names, permitted, allocation), 0
    required = _indices_of(names, permitted, allocation)
    return list(dict.fromkeys([*required, *permitted])), len(required)


def _permitted_nodes(parsed: ParsedOptions, allocation: SlurmAllocation) -> list[int]:
    excluded = expand_hosts(parsed.get("exclude")) if parsed.get("exclude") else []
    first = 0 if "nodelist" in parsed else _number(parsed, "relative")
    names = set(allocation.shown[first:]).difference(excluded)
    if not names:
        raise allocation.refusal(f"{UNAVAILABLE} (--exclude or --relative leaves none of the job's nodes)")
    return [index for index, name in enumerate(allocation.nodes) if name in names]


def _indices_of(names: Sequence[str], permitted: Sequence[int], allocation: SlurmAllocation) -> list[int]:
    indices = {allocation.nodes[index]: index for index in permitted}
    if missing := [name for name in names if name not in allocation.shown]:
        raise allocation.refusal(f"{UNAVAILABLE} ({', '.join(missing)} not in the allocation)")
    if excluded := [name for name in names if name not in indices]:
        raise allocation.refusal(f"{UNAVAILABLE} ({', '.join(excluded)} both required and excluded)")
    return [indices[name] for name in names]


def _job_number(allocation: SlurmAllocation, variable: str) -> int:
    """Return the first number in a job variable such as 4(x2),8, or 1 if there is none."""
    match = re.match(r"[1-9]\d{0,8}", allocation.variables.get(variable, ""), re.ASCII)
    return int(match[0]) if match else 1


def _number(parsed: ParsedOptions, name: str) -> int:
    """Parse an integer option, or return 0 if it is absent."""
    text = parsed.get(name)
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
        "DISTRIBUTION": request.distribution.name,
        "DIST_PLANESIZE": request.distribution.plane_size if request.distribution.name == "plane" else None,
        "JOB_NAME": parsed.get("job-name") or job_name,
        "LABELIO": 1 if "label" in parsed else None,
        "OVERCOMMIT": 1 if "overcommit" in parsed else None,
        "PRIO_PROCESS": os.getpriority(os.PRIO_PROCESS, 0),
        "UMASK": f"{current_umask():04o}",
        **dict.fromkeys(("LAUNCH_NODE_IPADDR", "SRUN_COMM_HOST"), _own_address(names)),
        **dict.fromkeys(("SRUN_COMM_PORT", "STEP_LAUNCHER_PORT"), 0),  # srun does not listen
    }
    return {f"SLURM_{name}": str(value) for name, value in values.items() if value is not None} | {"SRUN_DEBUG": "3"}


def _own_address(nodes: Sequence[str]) -> str:
    """Return the address at which a step's nodes reach this process. Scripts use it for a rendezvous."""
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
    pmi_servers: str | None = None,
    directives: Iterable[str] = (),
) -> bytes:
    """Encode the launch specification that `srun --part` reads on the step's node with index `node_index`.

    `pmi_servers` is the input of the PMI servers. With "", they cannot run, so a task that uses MPI fails the step.
    """
    texts = "".join(f"{text}\0" for text in (*_texts(parsed, request, step, node_index, environment), *directives))
    texts += f"C{directory}\0d{os.path.join(directory, parsed.get('chdir')) if 'chdir' in parsed else directory}\0"
    texts += f"u{umask:o}\0R{limits}\0"
    if pmi_servers is not None:
        texts += f"P{pmi_servers}\0" if pmi_servers else "Z\0"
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
    yield from (f"n{request.rank_count}", f"s{step}", f"N{node_index}", "M")
    for letter, name in (("i", "input"), ("o", "output"), ("e", "error"), ("w", "wait")):
        if name in parsed:
            yield letter + parsed.get(name)
    for letter, name in (("l", "label"), ("q", "quiet"), ("U", "unbuffered")):
        if name in parsed:
            yield letter
    yield from binding_directives(parsed, request)
    if kills_on_bad_exit(parsed):
        yield "k"
    if (parsed.get("open-mode") or environment.get("SLURM_OPEN_MODE", "")).startswith("a"):
        yield "a"
    if "time" in parsed and (limit_s := parse_time(parsed.get("time"))):
        yield f"t{int(limit_s)}"
