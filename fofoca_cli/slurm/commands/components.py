"""Run srun on the components of a heterogeneous job, as in `srun A : B` or `srun --het-group=0-1 A`.

Each component runs its own step, and the steps share one rank space.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import NamedTuple

from fofoca_cli.slurm.commands.job_containers import STEPS_FILE, JobContainers, step_agents
from fofoca_cli.slurm.commands.mpi import NO_MPI, mpi_type
from fofoca_cli.slurm.commands.output_files import truncate_output_files
from fofoca_cli.slurm.commands.pmi_server import DESCRIPTION_VARIABLE, prepare_servers
from fofoca_cli.slurm.commands.step_input import PartInput, copy_input, reads_stdin
from fofoca_cli.slurm.commands.step_marks import marked_as_relay
from fofoca_cli.slurm.commands.step_parts import FORWARDED_SIGNALS
from fofoca_cli.slurm.options.option_parser import OptionError, ParsedOptions
from fofoca_cli.slurm.options.sbatch_options import SRUN
from fofoca_cli.slurm.options.steps import (
    PROGRAM,
    RANKS_VARIABLE,
    SlurmAllocation,
    StepRequest,
    kills_on_bad_exit,
    step_request,
)
from node.base.notation.job_components import STEP_PREFIXES, VARIABLE, step_environment
from node.base.notation.task_ranges import parse_ranges

_OF_ONE_STEP = re.compile(r"%[0-9]*[sJ]")
"""Matches the placeholders with which each component's step has its own output file."""


class _Step(NamedTuple):
    """The step on one component."""

    component: int
    parsed: ParsedOptions


class _Child(NamedTuple):
    """The srun process of one step. `variables` are added to its environment."""

    command: list[str]
    variables: dict[str, str]
    reads_stdin: bool


def is_heterogeneous(commands: Sequence[ParsedOptions]) -> bool:
    return len(commands) > 1 or "het-group" in commands[0]


def enter_job(allocation: SlurmAllocation, commands: Sequence[ParsedOptions]) -> None:
    """Make a job the current one of this process and its children, so that the commands need no --jobid."""
    os.environ.pop(VARIABLE, None)
    os.environ.update({name: value for name, value in allocation.variables.items() if name.startswith(STEP_PREFIXES)})
    for parsed in commands:
        parsed.values.pop("jobid", None)


def on_named_component(allocation: SlurmAllocation, job: str) -> SlurmAllocation:
    """Restrict an allocation to the component that --jobid names by its offset or its own ID, if it names one."""
    variables = allocation.variables
    if VARIABLE in variables:
        for index in range(variables[VARIABLE].count(",") + 1):
            if job.endswith(f"+{index}") or job == variables.get(f"SLURM_JOB_ID_HET_GROUP_{index}"):
                return SlurmAllocation.read(step_environment(variables, index))
    return allocation


def run_on_components(commands: Sequence[ParsedOptions]) -> int | None:
    """Run one step per selected component of the current job, and return the highest exit code.

    Returns None if there is only one step, which the caller must run. The environment is then updated to name the nodes
    of its component.
    """
    if VARIABLE not in os.environ:
        if len(commands) == 1:
            return None
        raise OptionError(
            "error: ':' separates commands for the components of a heterogeneous job, but this job has only one. "
            "Add components with `#SBATCH hetjob`."
        )
    steps = _select_steps(commands)
    if len(steps) > 1:
        with ExitStack() as stack:
            children = list(_child_commands(steps, stack))
            if os.path.exists(STEPS_FILE):
                stack.enter_context(marked_as_relay(STEPS_FILE))
            return _run_concurrently(children, kills_on_bad_exit(commands[0]))
    variables = step_environment(os.environ, steps[0].component)
    os.environ.clear()
    os.environ.update(variables)
    return None


def _select_steps(commands: Sequence[ParsedOptions]) -> list[_Step]:
    """Return the steps in the order of their ranks. By default, the nth command runs on the nth component."""
    highest = os.environ[VARIABLE].count(",")
    steps = []
    for position, parsed in enumerate(commands):
        for first, last in parse_ranges(parsed.get("het-group", str(position)), "het-group"):
            if last > highest:
                raise OptionError(
                    f"error: Attempt to run a job step with het group value of {last}, "
                    f"but the job allocation has maximum value of {highest}"
                )
            for index in range(first, last + 1):
                steps.append(_Step(index, ParsedOptions({**parsed.values, "het-group": str(index)}, parsed.words)))
    if len({step.component for step in steps}) < len(steps):
        raise OptionError("fatal: Duplicate het groups in single srun not supported")
    return sorted(steps, key=lambda step: step.component)


def _child_commands(steps: Sequence[_Step], stack: ExitStack) -> Iterator[_Child]:
    """Prepare the steps' output files, and yield the srun process of each step."""
    program = PROGRAM if os.path.exists(PROGRAM) else sys.argv[0]
    allocations = [SlurmAllocation.read(step_environment(os.environ, step.component)) for step in steps]
    requests = [step_request(step.parsed, allocation) for step, allocation in zip(steps, allocations, strict=True)]
    all_tasks = sum(request.tasks for request in requests)
    uses_mpi = [mpi_type(step.parsed, os.environ) != NO_MPI for step in steps]
    servers = _common_servers(allocations[0], requests, uses_mpi, stack) if any(uses_mpi) else ""
    first_rank = 0
    for (_, parsed), allocation, request, is_member in zip(steps, allocations, requests, uses_mpi, strict=True):
        _truncate_shared_files(parsed, request._replace(first_rank=first_rank), allocation)
        command = [program, *SRUN.format(parsed.values), "--", *parsed.words]
        ranks = range(first_rank, first_rank + request.tasks)
        input_option = "0" if "pty" in steps[0].parsed else parsed.get("input", "all")
        variables = {RANKS_VARIABLE: f"{first_rank},{all_tasks}"}
        if is_member:
            variables[DESCRIPTION_VARIABLE] = servers
        yield _Child(command, variables, reads_stdin(input_option, ranks))
        first_rank += request.tasks


def _common_servers(
    allocation: SlurmAllocation, requests: Sequence[StepRequest], uses_mpi: Sequence[bool], stack: ExitStack
) -> str:
    """Return the input of PMI servers that join the components with MPI in one communicator, or "" if they cannot."""
    node_ranks: dict[int, list[int]] = {}
    first_rank = 0
    for request, is_member in zip(map(StepRequest.pinned, requests), uses_mpi, strict=True):
        if is_member:
            if not node_ranks.keys().isdisjoint(request.nodes):
                return ""
            node_ranks.update(zip(request.nodes, request._replace(first_rank=first_rank).ranks, strict=True))
        first_rank += request.tasks
    return prepare_servers(JobContainers(step_agents(), allocation), node_ranks, stack)


def _truncate_shared_files(parsed: ParsedOptions, request: StepRequest, allocation: SlurmAllocation) -> None:
    """Truncate a step's output files before any step starts, and make it append to them."""
    shared = ParsedOptions(parsed.values)
    for name in ("output", "error"):
        if _OF_ONE_STEP.search(shared.get(name)):
            del shared.values[name]
    names = [allocation.nodes[index] for index in request.nodes] or allocation.shown
    truncate_output_files(shared, request, 0, names, allocation.variables, os.getcwd())
    parsed.values |= shared.values


def _run_concurrently(children: Sequence[_Child], kill_on_failure: bool) -> int:
    """Run the steps concurrently. They receive terminal signals directly, and each reader gets all of stdin."""
    running: dict[int, subprocess.Popen[bytes]] = {}
    reader_stdin = subprocess.PIPE if sum(child.reads_stdin for child in children) > 1 else None
    inputs = []
    for child in children:
        stdin = reader_stdin if child.reads_stdin else subprocess.DEVNULL
        process = subprocess.Popen(child.command, stdin=stdin, env={**os.environ, **child.variables})
        running[process.pid] = process
        if process.stdin is not None:
            inputs.append(PartInput(b""))
            inputs[-1].feed(process.stdin)
    copy_input(0, inputs)

    def forward_signal(number: int, _frame: object) -> None:
        for process in list(running.values()):
            process.send_signal(number)

    for number in FORWARDED_SIGNALS:
        signal.signal(number, signal.SIG_IGN if number == signal.SIGINT else forward_signal)
    highest = 0
    while running:
        pid, status = os.wait()
        code = os.waitstatus_to_exitcode(status)
        highest = max(highest, code if code >= 0 else 128 - code)  # As in a shell, signal N gives 128 + N.
        if pid in running:  # Otherwise it is the relay of the PMI servers.
            running.pop(pid).returncode = code
        if code and kill_on_failure:
            forward_signal(signal.SIGTERM, None)
    return highest
