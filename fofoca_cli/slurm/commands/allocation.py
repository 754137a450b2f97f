"""Placeholder jobs that reserve nodes for `salloc`, and for `srun` outside a job.

Such a job runs `srun --hold`. The client holds an exec session open in it, and the job exits when that session closes.
Nodes are therefore not reserved for a client that has gone.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

from fofoca.local_system import current_umask
from fofoca.transport.agents import Agents
from fofoca.warning_kinds import as_advice
from fofoca_cli.slurm.agent_client import with_retries
from fofoca_cli.slurm.commands.own_cluster import require_own_cluster
from fofoca_cli.slurm.commands.session_guard import guarded
from fofoca_cli.slurm.commands.submission import dry_run, print_warnings, submit, submit_line, with_site_defaults
from fofoca_cli.slurm.options.components import ignored_in_later_components
from fofoca_cli.slurm.options.option_parser import OptionError, OptionTable, ParsedOptions
from fofoca_cli.slurm.options.option_warnings import ignored_options
from fofoca_cli.slurm.options.request import Submission, job_body
from fofoca_cli.slurm.options.steps import PROGRAM, STEP_OPTIONS, SlurmAllocation, describe_options
from fofoca_cli.slurm.options.submission_messages import SubmissionRejected
from fofoca_cli.slurm.options.ulimits import current_limits
from fofoca_cli.slurm.site_settings import Site
from fofoca_cli.support.exec_session import ExecSession
from fofoca_cli.support.exit_codes import raise_signalled
from fofoca_cli.support.waiting import is_retryable
from node.base.errors import AgentUnreachable, ApiProblem, ClientError, NodeError
from scheduler.model.placeholders import HOLD

PRINT_ENVIRONMENT = r"cat /proc/$$/environ; printf '\0'"
"""Prints the shell's initial environment, followed by an empty entry as a terminator."""
KEEPALIVE_COMMAND = ["/bin/sh", "-c", f"{PRINT_ENVIRONMENT}; exec {PROGRAM} --keep"]
Output = Iterator[tuple[bytes, bytes, int | None]]
FAILED = {"srun": "Unable to allocate resources", "salloc": "Job submit/allocate failed"}
IMMEDIATE_S = 2.0
"""The time that `--immediate` without a value allows for scheduling and startup."""
POLL_S = 0.03
POLL_S_MAX = 2.0
REPORT_QUEUED_AFTER_S = 1.0
END_WAIT_S = 5
SESSION_IDLE_S = 120
"""The nodes are released this long after the client disappears without closing its session."""
ABORT_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
"""These signals abort the wait like Ctrl-C, so that no orphaned job is left behind."""


class AllocationRequest(NamedTuple):
    """A request for nodes."""

    program: str
    options: Mapping[str, str]
    submission: Submission
    others: Sequence[Mapping[str, str]] = ()
    """The options of the further components of a heterogeneous job."""

    def body(self, site: Site) -> dict[str, Any]:
        """Return the request body. Raises InvalidValue."""
        return job_body(with_site_defaults(site, self.options), self.submission, self.others)


def allocation_request(
    program: str, components: Sequence[ParsedOptions], table: OptionTable, name: str, text: str = HOLD
) -> AllocationRequest:
    """Build the request for nodes from the effective options of each component, and print their warnings."""
    for component in components:
        require_own_cluster(component.values)
    options, *others = (dict(component.values) for component in components)
    warnings = [warning for component in components for warning in ignored_options(component.values, table)]
    if program == "srun":  # Each component's step applies its own options.
        of_steps = STEP_OPTIONS - {"time"}
    else:
        of_steps = frozenset()
    of_job = [{name: value for name, value in later.items() if name not in of_steps} for later in others]
    print_warnings(program, map(as_advice, [*warnings, *ignored_in_later_components(options, of_job)]), options)
    if "verbose" in options:
        print("\n".join(f"{program}: {line}" for line in describe_options(components[0])), file=sys.stderr)
    options["output"] = "/dev/null"
    for step_option in ("error", "input", "open-mode"):
        options.pop(step_option, None)
    submission = Submission(
        text=text,
        name=name,
        directory=os.getcwd(),
        umask=current_umask(),
        environment=dict(os.environ),
        line=submit_line(),
        limits=current_limits(),
    )
    return AllocationRequest(program, options, submission, others)


def print_expected_start(agents: Agents, request: AllocationRequest) -> int:
    """Print when and where the job would start, in Slurm's `--test-only` format."""
    site = _site(agents)
    print(f"{request.program}: {dry_run(site, request.body(site))}", file=sys.stderr)
    return 0


def _site(agents: Agents) -> Site:
    return Site(lambda *request: with_retries(lambda: agents.request(*request).json(), request[0]))


def immediate_timeout_s(parsed: ParsedOptions) -> float | None:
    """Return how long `--immediate` waits for nodes, or None for no limit. Raises OptionError for an invalid value."""
    if "immediate" not in parsed:
        return None
    text = parsed.get("immediate") or "0"
    if not text.isdecimal():
        raise OptionError(f"error: Invalid --immediate specification: {text}, expected seconds")
    return max(IMMEDIATE_S, float(text))


class NewAllocation:
    """A placeholder job that this process created. Call `release` on every exit path."""

    def __init__(
        self,
        agents: Agents,
        request: AllocationRequest,
        *,
        quiet: bool,
        keep_alive: bool = True,
        within_s: float | None = None,
    ) -> None:
        """Submit the job and wait until it runs.

        Raises SubmissionRejected, ClientError or KeyboardInterrupt, and cancels the job in that case.
        """
        self._agents = agents
        self._session: ExecSession | None = None
        self._guard = ExitStack()
        self._releasing = threading.Event()
        self.revoked = threading.Event()
        """Set if the nodes are lost before they are released."""
        site = _site(agents)
        program = request.program
        self.job = submit(site, request.body(site), FAILED[program])
        previous_handlers = {number: signal.signal(number, raise_signalled) for number in ABORT_SIGNALS}
        try:
            self._wait(request, quiet, within_s)
            if keep_alive:
                self._session = ExecSession(agents, self.job, {"argv": KEEPALIVE_COMMAND, "idle_s": SESSION_IDLE_S})
                if program == "srun":  # The command of a killed salloc may still be using the nodes.
                    self._guard.enter_context(guarded([self._session], None))
                output = self._session.output()
                self.allocation = _allocation(self.job, output)
                threading.Thread(target=self._watch_session, args=(output,), daemon=True).start()
            else:
                self.allocation = read_allocation(agents, self.job)
        except BaseException as error:
            with suppress(ClientError):
                agents.cancel_job(self.job)
                if isinstance(error, KeyboardInterrupt) and not quiet:
                    print(f"{program}: Job allocation {self.job} has been revoked.", file=sys.stderr)
            raise
        finally:
            for number, handler in previous_handlers.items():
                signal.signal(number, handler)

    def _wait(self, request: AllocationRequest, quiet: bool, within_s: float | None) -> None:
        program = request.program
        began_s = time.monotonic()
        pause_s = POLL_S
        # Slurm always reports these requests as queued, and programs read the job's ID from that message.
        reported_queued = not quiet and (bool(request.others) or "hold" in request.options)
        if reported_queued:
            self._report_queued(program)
        last_response_s = began_s
        while True:
            try:
                job = self._agents.get_job(self.job).json()
                last_response_s = time.monotonic()
            except (AgentUnreachable, ApiProblem) as error:
                if not is_retryable(error, last_response_s):
                    raise
                time.sleep(pause_s)
                continue
            if job["state"] not in ("pending", "running"):
                reason = job["tasks"][0]["reason"] if job["tasks"] else job["state"]
                raise NodeError(f"Job allocation {self.job} has been revoked: {reason}")
            if all(task["state"] == "running" for task in job["tasks"]):
                break
            if within_s is not None and time.monotonic() - began_s > within_s:
                raise SubmissionRejected("Unable to allocate resources: Requested nodes are busy")
            if not reported_queued and not quiet and time.monotonic() - began_s > REPORT_QUEUED_AFTER_S:
                self._report_queued(program)
                reported_queued = True
            time.sleep(pause_s)
            pause_s = min(POLL_S_MAX, pause_s * 1.5)
        if reported_queued:
            print(f"{program}: job {self.job} has been allocated resources", file=sys.stderr, flush=True)

    def _report_queued(self, program: str) -> None:
        if program == "salloc":
            print(f"salloc: Pending job allocation {self.job}", file=sys.stderr)
        print(f"{program}: job {self.job} queued and waiting for resources", file=sys.stderr, flush=True)

    def _watch_session(self, output: Output) -> None:
        """Read the session's output until it closes, because the agent stops a session whose client is idle."""
        with suppress(ClientError):
            for _ in output:
                pass
        if not self._releasing.is_set():
            self.revoked.set()

    def release(self, code: int) -> None:
        """Release the nodes. The job exits with `code`."""
        self._releasing.set()
        session = self._session
        pending_input = [b"%d\n" % code]
        try:
            if session is not None:
                session.feed(lambda _: pending_input.pop() if pending_input else b"").join()
                self._agents.get_job(self.job, wait_s=END_WAIT_S)
        except ClientError, KeyboardInterrupt, MemoryError, RuntimeError:  # A low ulimit can prevent threads.
            with suppress(ClientError):
                self._agents.cancel_job(self.job)
        self._guard.close()


def read_allocation(agents: Agents, job: int, task: int = 0) -> SlurmAllocation:
    """Read a running job's allocation from its environment. Raises ClientError or NodeError."""
    try:
        session = ExecSession(agents, job, {"argv": ["/bin/sh", "-c", PRINT_ENVIRONMENT], "task": task})
    except ApiProblem as problem:
        raise NodeError(f"Unable to confirm allocation for job {job}: {problem}") from None
    try:
        return _allocation(job, session.output())
    finally:
        session.close()


def _allocation(job: int, output: Output) -> SlurmAllocation:
    """Parse the output of `PRINT_ENVIRONMENT`, without waiting for the session to close."""
    data = errors = b""
    for out, err, _ in output:
        data += out
        errors += err
        if data.endswith(b"\0\0"):
            break
    text = data.decode("utf-8", "surrogateescape")
    variables = {}
    for entry in text.split("\0"):
        if entry:
            name, _, value = entry.partition("=")
            variables[name] = value
    if "SLURM_JOB_ID" not in variables:
        reason = errors.decode(errors="replace").strip().removeprefix("fofoca: ") or "it does not run a batch script."
        raise NodeError(f"Cannot start steps in job {job}: {reason}")
    return SlurmAllocation.read(variables)
