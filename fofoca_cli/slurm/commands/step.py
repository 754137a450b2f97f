"""Run one step of a job, from one of its nodes or from outside."""

import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial

from fofoca.local_system import current_umask
from fofoca.transport.agents import Agents
from fofoca_cli.slurm.commands.job_containers import STEPS_FILE, JobContainers
from fofoca_cli.slurm.commands.mpi import (
    LAUNCHER_VARIABLE,
    LAUNCHERS,
    NO_MPI,
    has_chosen_launcher,
    mpi_type,
    wrap_in_launcher,
)
from fofoca_cli.slurm.commands.output_files import open_shared_files, shared_file_directives, truncate_output_files
from fofoca_cli.slurm.commands.pmi_server import DESCRIPTION_VARIABLE, prepare_servers
from fofoca_cli.slurm.commands.session_guard import guarded
from fofoca_cli.slurm.commands.step_claim import GpuRequest, StepClaim, StepLimits
from fofoca_cli.slurm.commands.step_control import StepControl
from fofoca_cli.slurm.commands.step_input import copy_input, reads_stdin
from fofoca_cli.slurm.commands.step_marks import marked_as_relay
from fofoca_cli.slurm.commands.step_parts import RemotePart, StepPart, print_messages, start_parts
from fofoca_cli.slurm.commands.submission import with_default_propagate
from fofoca_cli.slurm.options.option_parser import ParsedOptions
from fofoca_cli.slurm.options.programs import WRAPPER_VARIABLE
from fofoca_cli.slurm.options.sizes import gpus_of_task
from fofoca_cli.slurm.options.step_gpus import divisible_gpus, gpu_options, with_visible_gpus
from fofoca_cli.slurm.options.steps import (
    SlurmAllocation,
    StepRequest,
    describe_launch,
    encode_launch_spec,
    gpus_on_nodes,
    node_variables,
    step_request,
    step_variables,
)
from fofoca_cli.slurm.options.ulimits import current_limits, encode_limits
from fofoca_cli.slurm.site_settings import Site
from fofoca_cli.slurm.syntax import parse_memory, parse_time

PRESERVED_VARIABLES = frozenset({"SLURM_NTASKS", "SLURM_NPROCS", "SLURM_NNODES"})
"""The variables that `--preserve-env` leaves unchanged."""


def _propagate(agents: Agents, allocation: SlurmAllocation, parsed: ParsedOptions, *, is_in_job: bool) -> str | None:
    """Return a step's --propagate. In a job, a step gets all of its script's limits, as a child process would."""
    if is_in_job:
        return parsed.values.get("propagate", "ALL")
    options = {**parsed.values, "partition": allocation.variables.get("SLURM_JOB_PARTITION", "")}
    site = Site(lambda method, path, body: agents.request(method, path, body).json())
    options = with_default_propagate(site, options)
    return options.get("propagate")


def _can_use_launcher(kind: str, parsed: ParsedOptions) -> bool:
    """Return whether a step can start through a library's launcher. Only its type determines which one."""
    if not kind:
        return False
    if not os.path.exists(STEPS_FILE):  # The job can have other programs than this host.
        return True
    # Each task reports a missing program, whereas a launcher stops at the first.
    has_program = "chdir" in parsed or shutil.which(parsed.words[0]) is not None
    return has_program and ("mpi" in parsed or shutil.which(LAUNCHERS[kind][0]) is not None)


def _prepare_mpi(
    containers: JobContainers,
    allocation: SlurmAllocation,
    parsed: ParsedOptions,
    request: StepRequest,
    kind: str,
    stack: ExitStack,
) -> tuple[StepRequest, str | None]:
    """Return a step's final request, and the result of `prepare_servers`, or None if the step uses a launcher."""
    can_use_launcher = _can_use_launcher(kind, parsed)
    if not (can_use_launcher and has_chosen_launcher(allocation.variables)):
        servers = prepare_servers(containers, dict(zip(request.nodes, request.ranks, strict=True)), stack)
        if servers or not can_use_launcher:
            return request, servers
    if request.cyclic and 1 < request.node_count < request.tasks:
        print_messages(
            [f"--distribution={request.distribution.name} is ignored for an MPI program: use `mpirun --map-by`"]
        )
    return request._replace(cyclic=False), None


def step_limits(parsed: ParsedOptions, request: StepRequest) -> StepLimits:
    memory_bytes = 0
    task_bytes = 0
    if "mem" in parsed:
        memory_bytes = parse_memory(parsed.get("mem"))
    elif "mem-per-cpu" in parsed:
        task_bytes = request.cpus_per_task * parse_memory(parsed.get("mem-per-cpu"), "mem-per-cpu")
        memory_bytes = task_bytes * max(request.tasks_per_node)
    time_s = int(parse_time(parsed.get("time", "0")) or 0)
    return StepLimits(memory_mb=memory_bytes >> 20, time_s=time_s, task_memory_mb=task_bytes >> 20)


def _without_preserved(parsed: ParsedOptions, variables: Mapping[str, str]) -> dict[str, str]:
    preserved = PRESERVED_VARIABLES if "preserve-env" in parsed else ()
    return {name: value for name, value in variables.items() if name not in preserved}


def _launcher_variables(parsed: ParsedOptions) -> dict[str, str]:
    """Return the variables that mark a step's command as a wrapper of the tasks or as an MPI daemon."""
    variables = {}
    if parsed.get("task-prolog") or parsed.get("task-epilog"):
        variables[WRAPPER_VARIABLE] = "1"
    if LAUNCHER_VARIABLE in os.environ:
        variables[LAUNCHER_VARIABLE] = "1"
    return variables


def _connect_input(parts: Sequence[StepPart], request: StepRequest, input_option: str, stdin: int) -> None:
    readers = [part for index, part in enumerate(parts) if reads_stdin(input_option, request.ranks_on(index))]
    copy_input(stdin, [part.input for part in readers])


def _claim(
    containers: JobContainers,
    allocation: SlurmAllocation,
    parsed: ParsedOptions,
    request: StepRequest,
    name: str,
    control: StepControl,
) -> StepClaim:
    overlaps = "overlap" in parsed or "oversubscribe" in parsed or "SLURM_STEP_ID" in os.environ
    options = gpu_options(parsed.values, allocation.variables)
    planned_gpus = [node.wanted or 0 for node in gpus_on_nodes(parsed, request, allocation)]
    total_gpus = sum(planned_gpus) if divisible_gpus(options) else 0
    claim = StepClaim(
        containers,
        request,
        name,
        overlaps=overlaps,
        whole="whole" in parsed,
        gpus=GpuRequest(planned_gpus, gpus_of_task(options), total_gpus),
        limits=step_limits(parsed, request),
        on_event=control.on_claim_event,
    )
    if claim.reports_events:  # Otherwise each part enforces the limit.
        parsed.values.pop("time", None)
    return claim


def _command_with_gpus(
    parsed: ParsedOptions, request: StepRequest, allocation: SlurmAllocation, claim: StepClaim
) -> list[str]:
    node_gpus = gpus_on_nodes(parsed, request, allocation, request.nodes)
    binding = gpu_options(parsed.values, allocation.variables)
    return with_visible_gpus(parsed.words, binding, node_gpus, claim.gpu_masks)


def run_step(
    agents: Agents, allocation: SlurmAllocation, parsed: ParsedOptions, environment: Mapping[str, str], stdin: int = 0
) -> int:
    """Run a step and return its highest exit code."""
    containers = JobContainers(agents, allocation)
    request = step_request(parsed, allocation)
    name = parsed.get("job-name") or os.path.basename(parsed.words[0])
    kind = mpi_type(parsed, allocation.variables)
    servers = os.environ.pop(DESCRIPTION_VARIABLE, None)
    if servers:  # The other components depend on this layout.
        request = request.pinned()
    propagate = _propagate(agents, allocation, parsed, is_in_job=containers.local_index is not None)
    limits = encode_limits(current_limits(), propagate)
    control = StepControl(parsed)
    claim = _claim(containers, allocation, parsed, request, name, control)
    code = 1
    stack = ExitStack()
    try:
        request = claim.request
        if needs_mpi := servers is None and kind != NO_MPI and (kind or request.tasks > 1):
            request, servers = _prepare_mpi(containers, allocation, parsed, request, kind, stack)
        uses_launcher = needs_mpi and servers is None
        node_indices = request.nodes
        node_names = [allocation.nodes[node_index] for node_index in node_indices]
        variables = step_variables(parsed, request, claim.step, node_names, os.environ.get("SLURM_JOB_NAME", name))
        variables = _without_preserved(parsed, variables) | _launcher_variables(parsed)
        if "verbose" in parsed:
            print_messages(describe_launch(allocation, request, claim.step, node_indices))
        parsed.words = _command_with_gpus(parsed, request, allocation, claim)
        file_variables = {**environment, **allocation.variables, **variables}
        if uses_launcher or len(node_indices) > 1:
            truncate_output_files(parsed, request, claim.step, node_names, file_variables, os.getcwd())
        own_variables = node_variables(parsed, request, allocation, node_indices)
        if uses_launcher:
            parsed, variables = wrap_in_launcher(kind, parsed, request, node_indices, variables)
            request = StepRequest(tasks=1, node_count=1)
            node_indices = node_indices[:1]
        environment = {**environment, **variables}
        launch_spec_for = partial(
            encode_launch_spec,
            parsed,
            request,
            claim.step,
            directory=os.getcwd(),
            umask=current_umask(),
            limits=limits,
            pmi_servers=servers,
        )
        specs = {}
        for index, node in enumerate(node_indices):
            directives = shared_file_directives(parsed, is_relayed=node != containers.local_index)
            specs[node] = launch_spec_for(index, {**environment, **own_variables[index]}, directives=directives)
        outputs = (
            (1, 2)
            if specs.keys() == {containers.local_index}
            else open_shared_files(parsed, claim.step, file_variables)
        )
        parts = start_parts(containers, claim.step, specs, outputs)
        stack.enter_context(guarded([part.session for part in parts if isinstance(part, RemotePart)], claim.session))
        if containers.local_index is not None:
            stack.enter_context(marked_as_relay(STEPS_FILE))
        _connect_input(parts, request, parsed.get("input", "all"), stdin)
        code = control.wait(parts, f"{allocation.variables['SLURM_JOB_ID']}.{claim.step}", node_names[0])
    finally:
        with stack:
            claim.release(code, control.usage, oom_ruled_out=control.oom_ruled_out)
    return code
