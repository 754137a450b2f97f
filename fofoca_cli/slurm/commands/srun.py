"""srun: run a step in the current job, or create a job for it.

Inside a job, srun.c handles single-node steps itself and calls this module for all others.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence

from fofoca.transport.agents import Agents
from fofoca.warning_kinds import as_advice
from fofoca_cli.slurm.cluster_name import cluster_name
from fofoca_cli.slurm.commands.components import enter_job, is_heterogeneous, on_named_component, run_on_components
from fofoca_cli.slurm.commands.job_containers import step_agents
from fofoca_cli.slurm.commands.mpi import LAUNCHER_VARIABLE
from fofoca_cli.slurm.commands.output_files import check_task_files
from fofoca_cli.slurm.commands.step import run_step
from fofoca_cli.slurm.commands.step_parts import print_messages
from fofoca_cli.slurm.commands.submission import print_warnings
from fofoca_cli.slurm.options.clusters import check_cluster_names
from fofoca_cli.slurm.options.command_line import effective_options, parse_components
from fofoca_cli.slurm.options.option_parser import OptionError, ParsedOptions
from fofoca_cli.slurm.options.programs import command as programs
from fofoca_cli.slurm.options.programs import with_prolog_and_epilog
from fofoca_cli.slurm.options.sbatch_options import SRUN, from_environment
from fofoca_cli.slurm.options.steps import (
    PROGRAM,
    UNAVAILABLE,
    SlurmAllocation,
    describe_options,
    ignored_option_warnings,
    step_request,
)
from fofoca_cli.slurm.own_job import parse_current_job
lazy from fofoca_cli.slurm.agent_client import AgentClient
lazy from fofoca_cli.slurm.commands.allocation import (
    NewAllocation,
    allocation_request,
    immediate_timeout_s,
    print_expected_start,
    read_allocation,
)
lazy from fofoca_cli.slurm.commands.broadcast_script import RECEIVE_SCRIPT
lazy from fofoca_cli.slurm.commands.terminal import pty_step
lazy from fofoca_cli.slurm.options.job_selection import current_task
lazy from fofoca_cli.slurm.options.request import environment as chosen_environment
lazy from fofoca_cli.slurm.options.request import node_constraints
lazy from node.api.schema.syntax import parse_constraints
lazy from scheduler.placement.fit import first_unmet

GPU_SELECTORS = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ZE_AFFINITY_MASK")
OPTIONS_APPLIED = "FOFOCA_OPTIONS_APPLIED"
"""This variable is set for the steps of a heterogeneous job that was created from the same options."""


def main(arguments: Sequence[str]) -> int:
    """Run a command's tasks and return their highest exit code."""
    typed = parse_components(SRUN, arguments, has_own_commands=True)
    job = typed[0].get("jobid") or os.environ.get("SLURM_JOB_ID", "")
    from_variables = from_environment("SRUN", SRUN, os.environ)
    if not job:  # inside a job, SLURM_* describes the job
        from_variables = from_environment("SLURM", SRUN, os.environ) | from_variables
    elif "SLURM_KILL_BAD_EXIT" in os.environ:  # Only users set this one.
        from_variables.setdefault("kill-on-bad-exit", os.environ["SLURM_KILL_BAD_EXIT"])
    components = effective_options(SRUN, typed, from_variables)
    parsed = components[0]
    if parsed.get("mpi") == "list":
        print("MPI plugin types are...\n\tnone\n\tpmi2\n\tpmix", file=sys.stderr)
        return 0
    if not components[-1].words:
        raise OptionError("fatal: No command given to execute.")
    if "FOFOCA_SAME_COMMAND" in os.environ:
        raise OptionError(
            "error: Each task of this job would start its own step. Put srun in a script, and run "
            '`fofoca submit job.sh` or set script = "job.sh" in the workflow.'
        )
    if not job:
        return _in_new_job(components)
    for component in components:  # A step runs in its job, whichever cluster SLURM_CLUSTERS names.
        check_cluster_names(component.get("clusters"), "--clusters", cluster_name)
    if is_heterogeneous(components):
        if job != os.environ.get("SLURM_JOB_ID"):
            enter_job(_other_allocation(step_agents(), job), components)
        code = run_on_components(components)
        if code is not None:
            return code
    return _in_existing_job(parsed, job)


def _other_allocation(agents: Agents, job: str) -> SlurmAllocation:
    """Return the allocation of a job that this process's environment does not describe."""
    number, index = current_task(AgentClient(), parse_current_job(job))
    return on_named_component(read_allocation(agents, number, index), job)


def _in_existing_job(parsed: ParsedOptions, job: str) -> int:
    options_applied = os.environ.pop(OPTIONS_APPLIED, "")
    if not options_applied:
        print_warnings("srun", map(as_advice, ignored_option_warnings(parsed, SRUN)), parsed.values)
    if LAUNCHER_VARIABLE in os.environ:
        parsed.values.pop("verbose", None)  # MPICH 4.0 always starts its daemons with -v.
    if "verbose" in parsed:
        print_messages(describe_options(parsed))
    agents = step_agents()
    is_current_job = "jobid" not in parsed or parsed.get("jobid") == os.environ.get("SLURM_JOB_ID")
    if is_current_job and "SLURM_JOB_NODELIST" in os.environ:
        allocation = SlurmAllocation.read(os.environ)
    else:
        allocation = _other_allocation(agents, job)
    if "constraint" in parsed:
        _exclude_nodes_without_features(agents, allocation, parsed)
    if "immediate" in parsed and not options_applied:
        print_warnings(
            "srun", [as_advice("--immediate is ignored: a step waits for its job's resources")], parsed.values
        )
    if "test-only" in parsed:
        step_request(parsed, allocation)  # Only validate the options.
        return 0
    return _run(agents, allocation, parsed)


def _exclude_nodes_without_features(agents: Agents, allocation: SlurmAllocation, parsed: ParsedOptions) -> None:
    """Apply a step's --constraint by adding to its --exclude."""
    rules = tuple(rule for text in node_constraints(parsed.values) for rule in parse_constraints(text))
    suitable = {node["name"] for node in agents.list_nodes().json() if first_unmet(rules, node["labels"]) is None}
    if suitable.isdisjoint(allocation.shown):
        raise allocation.refusal(f"{UNAVAILABLE} (--constraint leaves none of the job's nodes)")
    parsed.values["exclude"] = ",".join(name for name in allocation.shown if name not in suitable)


def _run(agents: Agents, allocation: SlurmAllocation, parsed: ParsedOptions) -> int:
    if os.environ.get("FOFOCA_JOB_ID") != allocation.job:
        check_task_files(parsed)
    environment = _environment(parsed, allocation)
    if "bcast" in parsed:
        parsed.words = [_broadcast(agents, allocation, parsed), *parsed.words[1:]]
    if "pty" in parsed:
        return pty_step(agents, allocation, parsed, environment)
    words = list(parsed.words)
    if "multi-prog" in parsed:
        parsed.words = multi_prog_command(words)
    if "task-prolog" in parsed or "task-epilog" in parsed:
        parsed.values.setdefault("job-name", os.path.basename(words[0]))
    parsed.words = with_prolog_and_epilog(parsed.words, parsed.get("task-prolog"), parsed.get("task-epilog"))
    _run_hook(parsed, "prolog", words)
    try:
        return run_step(agents, allocation, parsed, environment)
    finally:
        _run_hook(parsed, "epilog", words)


def _broadcast(agents: Agents, allocation: SlurmAllocation, parsed: ParsedOptions) -> str:
    """Copy the step's program to all of the job's nodes, and return its path there."""
    source = shutil.which(parsed.words[0])
    if source is None or not os.access(source, os.R_OK):
        raise OptionError(f"error: --bcast cannot copy {parsed.words[0]}: it is not a readable program on this node")
    name = os.path.basename(source)
    target = parsed.get("bcast") or "/tmp/"  # noqa: S108  # A job has its own /tmp on each node.
    if target.endswith("/"):
        target += f"slurm_bcast_{os.getpid()}_{name}"
    target = os.path.abspath(target)
    receive = ["sh", "-c", RECEIVE_SCRIPT, "sbcast", target, name, "700", "", "yes"]
    copy = SRUN.parse(["--overlap", "--ntasks-per-node=1", "--mpi=none", "--job-name=sbcast", *receive])
    with open(source, "rb") as file:
        if run_step(agents, allocation, copy, _environment(copy, allocation), stdin=file.fileno()):
            raise OptionError(f"error: --bcast cannot write {target}. Choose a path that is writable on every node.")
    return target


def _run_hook(parsed: ParsedOptions, option: str, words: Sequence[str]) -> None:
    """Run the local --prolog or --epilog program, with the step's command as its arguments."""
    program = parsed.get(option, "none")
    if program.lower() == "none":
        return

    try:
        subprocess.call([program, *words])
    except OSError as error:
        raise OptionError(f"error: --{option}={program}: {error.strerror}") from None


def multi_prog_command(words: Sequence[str]) -> list[str]:
    """Return the command that runs each task's program from a `--multi-prog` configuration file."""
    try:
        with open(words[0], encoding="utf-8", errors="surrogateescape") as file:
            return programs(file.read(), words[1:])
    except OSError as error:
        if isinstance(error, FileNotFoundError):
            detail = ""
        else:
            detail = f"error: {words[0]}: {error.strerror}\n"
        raise OptionError(f"{detail}error: Could not open multi_prog config file {words[0]}") from None


def _environment(parsed: ParsedOptions, allocation: SlurmAllocation) -> Mapping[str, str]:
    """Return the tasks' environment: the variables that --export selects, plus the job's SLURM_ variables."""
    exported = {name: value for name, value in os.environ.items() if name != "_" and not name.startswith("FOFOCA_")}
    program_directory = os.path.dirname(PROGRAM)
    if program_directory not in exported.get("PATH", "").split(os.pathsep):
        exported["PATH"] = os.pathsep.join(filter(None, (program_directory, exported.get("PATH"))))
    export = parsed.get("export") or os.environ.get("SLURM_EXPORT_ENV", "ALL")
    if export != "ALL":
        retained = {name: value for name, value in exported.items() if name.startswith(("SLURM_", "PATH"))}
        exported = {**retained, **chosen_environment(export, exported)}
    return {**exported, **{name: value for name, value in allocation.variables.items() if name.startswith("SLURM_")}}


def _in_new_job(components: Sequence[ParsedOptions]) -> int:
    """Run a step in a job of its own."""
    parsed = components[0]
    request = allocation_request("srun", components, SRUN, os.path.basename(parsed.words[0]))
    if "multi-prog" in parsed:
        multi_prog_command(parsed.words)  # validate before waiting for nodes
    agents = step_agents()
    if "test-only" in parsed:
        return print_expected_start(agents, request)
    placeholder = NewAllocation(agents, request, quiet="quiet" in parsed, within_s=immediate_timeout_s(parsed))
    for name in GPU_SELECTORS:  # The job has received them, and its nodes pass on those that apply.
        os.environ.pop(name, None)
    code = 1
    try:
        if len(components) > 1:
            enter_job(placeholder.allocation, components)
            os.environ[OPTIONS_APPLIED] = "1"
            code = run_on_components(components) or 0
        else:
            code = _run(agents, placeholder.allocation, parsed)
    finally:
        placeholder.release(code)
    return code
