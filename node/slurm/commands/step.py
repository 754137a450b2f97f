"""Run one step of a job, from one of its nodes or from outside."""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from fofoca.transport.agents import Agents
from node.base.errors import ClientError, NodeError
from node.command_support.umask import current_umask
from node.slurm.commands.job_containers import JobContainers
from node.slurm.commands.mpi import detect_mpi, launcher, wrap_in_launcher
from node.slurm.commands.output_files import truncate_output_files
from node.slurm.commands.step_parts import feed_parts, print_messages, start_parts, wait_for_parts, write_all
from node.slurm.commands.submission import with_default_propagate
from node.slurm.options.option_parser import ParsedOptions
from node.slurm.options.step_gpus import gpu_options, with_visible_gpus
from node.slurm.options.steps import (
    PROGRAM,
    SlurmAllocation,
    StepRequest,
    describe_launch,
    encode_launch_spec,
    gpus_on_nodes,
    kills_on_bad_exit,
    node_variables,
    step_request,
    step_variables,
)
from node.slurm.options.ulimits import current_limits, encode_limits
from node.slurm.site_settings import Site

WHOLE_NODE_CPUS = 1 << 20
"""More CPUs than any node has, so that such a step waits for the whole node."""
PRESERVED_VARIABLES = frozenset({"SLURM_NTASKS", "SLURM_NPROCS", "SLURM_NNODES"})
"""The variables that `--preserve-env` leaves unchanged."""
NO_LAUNCHER_TYPES = ("none", "openmpi", "")
"""The `--mpi` types that need no launcher."""


class StepClaim:
    """A step's reservation within its job. Creating it waits for free cores, and `release` returns them."""

    def __init__(
        self,
        containers: JobContainers,
        request: StepRequest,
        name: str,
        *,
        overlaps: bool,
        whole: bool = False,
        gpus: int = 0,
    ) -> None:
        """`gpus` is the number of exclusive GPUs per node. `gpu_mask` then identifies the assigned ones."""
        cpus = WHOLE_NODE_CPUS if whole else request.cpus_per_task * max(request.tasks_per_node)
        claim_arguments = (int(overlaps), request.node_count, request.tasks, cpus, gpus, name, *request.nodes)
        words = [PROGRAM, "--claim", *map(str, claim_arguments)]
        if containers.local_index is not None:
            self._process: subprocess.Popen[bytes] | None = subprocess.Popen(
                words, stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            assert self._process.stdout is not None
            line = self._process.stdout.readline()
        else:
            self._process = None
            self._session = containers.session(0, words)
            output = self._session.output()
            line = b""
            while not line.endswith(b"\n"):
                out, err, code = next(output)
                line += out
                write_all(2, err)
                if code is not None:
                    break
            # Keep reading, because the agent stops a session whose client is idle.
            threading.Thread(target=lambda: list(output), daemon=True).start()
        if not line.endswith(b"\n"):
            raise NodeError("Cannot register a job step in this job. Check that the job is still running.")
        self.step, self.gpu_mask, *self.nodes = map(int, line.split())

    def release(self, code: int) -> None:
        """Release the reservation and record the step's exit code."""
        result_line = b"%d 0 0\n" % code
        if self._process is not None:
            self._process.communicate(result_line)
            return
        sent = threading.Event()

        def read(_: int) -> bytes:
            if sent.is_set():
                return b""
            sent.set()
            return result_line

        with suppress(ClientError):
            self._session.feed(read).join()


def _propagate(agents: Agents, allocation: SlurmAllocation, parsed: ParsedOptions, *, is_in_job: bool) -> str | None:
    """Return a step's --propagate. In a job, a step gets all of its script's limits, as a child process would."""
    if is_in_job:
        return parsed.values.get("propagate", "ALL")
    options = {**parsed.values, "partition": allocation.variables.get("SLURM_JOB_PARTITION", "")}
    site = Site(lambda method, path, body: agents.request(method, path, body).json())
    options = with_default_propagate(site, options)
    return options.get("propagate")


def _mpi_type(parsed: ParsedOptions, request: StepRequest, *, is_in_job: bool) -> str:
    """Return the type of MPI launcher that a step needs, or "". Raises OptionError for an unknown type."""
    kind = parsed.get("mpi") or os.environ.get("SLURM_MPI_TYPE", "")
    if not kind and request.tasks > 1:
        kind = detect_mpi(parsed.words[0])
    if kind in NO_LAUNCHER_TYPES:
        return ""
    launcher(kind)  # Raises for an unknown type.
    if is_in_job and "chdir" not in parsed and not shutil.which(parsed.words[0]):
        return ""  # let each task report it (a launcher stops at the first)
    return kind


def _for_mpi_launcher(request: StepRequest) -> StepRequest:
    """Return the request without the layouts that an MPI launcher does not follow, and report them."""
    if request.all_tasks and not request.first_rank:
        print_messages(["each component of this step gets an MPI_COMM_WORLD of its own"])
    if request.cyclic and 1 < request.node_count < request.tasks:
        print_messages(
            [f"--distribution={request.distribution.name} is ignored for an MPI program: use `mpirun --map-by`"]
        )
        request = request._replace(cyclic=False)
    return request._replace(first_rank=0, all_tasks=0)


def run_step(agents: Agents, allocation: SlurmAllocation, parsed: ParsedOptions, environment: Mapping[str, str]) -> int:
    """Run a step and return its highest exit code."""
    containers = JobContainers(agents, allocation)
    request = step_request(parsed, allocation)
    name = parsed.get("job-name") or os.path.basename(parsed.words[0])
    mpi_type = _mpi_type(parsed, request, is_in_job=containers.local_index is not None)
    if mpi_type:
        request = _for_mpi_launcher(request)
    propagate = _propagate(agents, allocation, parsed, is_in_job=containers.local_index is not None)
    limits = encode_limits(current_limits(), propagate)
    overlaps = "overlap" in parsed or "oversubscribe" in parsed or "SLURM_STEP_ID" in os.environ
    gpus = max(node.wanted or 0 for node in gpus_on_nodes(parsed, request, allocation))
    claim = StepClaim(containers, request, name, overlaps=overlaps, whole="whole" in parsed, gpus=gpus)
    code = 1
    try:
        node_names = [allocation.nodes[node_index] for node_index in claim.nodes]
        variables = step_variables(parsed, request, claim.step, node_names, os.environ.get("SLURM_JOB_NAME", name))
        if "preserve-env" in parsed:
            variables = {name: value for name, value in variables.items() if name not in PRESERVED_VARIABLES}
        node_indices = claim.nodes
        if "verbose" in parsed:
            print_messages(describe_launch(allocation, request, claim.step, node_indices))
        node_gpus = gpus_on_nodes(parsed, request, allocation, node_indices)
        binding = gpu_options(parsed.values, allocation.variables)
        parsed.words = with_visible_gpus(parsed.words, binding, node_gpus, claim.gpu_mask)
        if mpi_type or len(node_indices) > 1:
            truncate_output_files(
                parsed, request, claim.step, node_names, {**allocation.variables, **variables}, os.getcwd()
            )
        own_variables = node_variables(parsed, request, allocation, node_indices)
        if mpi_type:
            parsed, variables = wrap_in_launcher(mpi_type, parsed, request, node_indices, variables)
            request = StepRequest(tasks=1, node_count=1)
            node_indices = node_indices[:1]
        environment = {**environment, **variables}
        parts = start_parts(containers, node_indices)
        launch_spec_for = partial(
            encode_launch_spec,
            parsed,
            request,
            claim.step,
            directory=os.getcwd(),
            umask=current_umask(),
            limits=limits,
        )
        feed_parts(
            parts, [launch_spec_for(index, {**environment, **own_variables[index]}) for index in range(len(parts))]
        )
        code = wait_for_parts(
            parts, kill_on_failure=kills_on_bad_exit(parsed), quit_on_interrupt="quit-on-interrupt" in parsed
        )
    finally:
        claim.release(code)
    return code
