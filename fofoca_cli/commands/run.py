"""`fofoca run`: run a job in the foreground, stream its output and return its exit code."""

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any, NoReturn

import click

from fofoca.documents import JobDocument, SubmittedDocument, TaskDocument
from fofoca.local_system import has_unread_data, is_closed_pipe, may_have_data, signal_main_thread
from fofoca.transport.agents import Agents
from fofoca.warning_kinds import as_advice
from fofoca_cli import job_body
from fofoca_cli.explanation import conclusion_lines
from fofoca_cli.options import job
from fofoca_cli.output import print_warnings
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import INCOMPLETE, INTERRUPTED, PIPE_CLOSED, TASK_FAILED, CommandError
from fofoca_cli.support.risk_prompt import print_warning
from fofoca_cli.support.task_pages import fetch_all_ranks, is_open_ended, with_all_tasks
from fofoca_cli.support.waiting import RETRY_S, is_retryable, wait_for
from fofoca_cli.task_output import POLL_INTERVAL_S, Stream, follow_all
from node.base.errors import AgentUnreachable, ApiProblem
from node.base.plain_text import printable
from node.operations.job_outcome import describe_outcome, memory_advice
from scheduler.model.job_name import job_name
from scheduler.model.placeholders import PLACEHOLDER_SCRIPT
lazy from fofoca_cli import interactive as session
lazy from fofoca_cli.job_results import receive_results
lazy from fofoca_cli.task_input import InputForwarder

NEW_TASKS_POLL_S = 2.0
EXPLAIN_AFTER_S = 1.0
PROGRESS_S = 3.0
STOP_S_MAX = 30.0
"""How long to wait for the tasks of a cancelled job to stop."""
CODE_MAX = 255
COMMAND_NOT_FOUND = 127


@click.command(cls=job.JobCommand)
@job.options
@job.sync_option
@job.pip_option
@click.option(
    "--quiet",
    "-q",
    is_flag=True,
    help="Do not print status messages, such as why the job is pending or how it finished.",
)
@click.option("--interactive", "-i", is_flag=True, help="Forward standard input even if it is a terminal.")
@click.option("--no-input", "-n", is_flag=True, help="Do not read redirected standard input, as with `ssh -n`.")
@click.option("--tty", "-t", is_flag=True, help="Allocate a pseudo-TTY.")
@click.option(
    "--rm", is_flag=True, expose_value=False, hidden=True, help="As in docker. Containers are always removed."
)
@connect.connection_options
def run(
    command: tuple[str, ...],
    quiet: bool,
    interactive: bool,
    no_input: bool,
    tty: bool,
    pip: tuple[str, ...],
    **given: Any,
) -> None:
    """Run a job, stream its output, and return its exit code.

    Without --image, the command runs as you, in the current directory, with your environment and a node's software.
    If the nodes do not have this directory, add --sync.

    If the job has several tasks, each line is prefixed with its task index, and the exit code is the highest of all
    tasks. A task that was killed by a signal counts as 128 plus the signal number. A task that never ran counts as 1.
    Pressing Ctrl-C or closing the output pipe cancels the job.

    Input from a file or a pipe is forwarded, and every task and every retry receives all of it. Add -n inside a loop
    that reads from a pipe, such as `ls | while read name`. Use -it to attach this terminal, for example for a shell.
    Both -i and -t require `sh` in the image.

    If you read the output slowly, the tasks block as they would on a pipe, so that no output is dropped. If output is
    still missing, the command reports it on stderr and exits with code 74 instead of 0.

    \b
    fofoca run python3 analyze.py data.csv
    fofoca run --image python:3.15 --sync python3 analyze.py data.csv
    fofoca run -it --image busybox -- sh
    fofoca run -it ubuntu:24.04 bash
    """
    if pip and (interactive or tty):
        raise click.UsageError("--pip cannot be combined with -i or -t. Use an image with the packages.")
    if interactive and no_input:
        raise click.UsageError("-i cannot be combined with --no-input.")
    has_other_use = given["input"] or given["terminal"] or "-" in (given["each_line"], given["each_row"])
    has_input = not (no_input or has_other_use) and has_redirected_input()
    if interactive or tty:
        _with_terminal(command, given, interactive=interactive or has_input, tty=tty)
    if has_input and given["reuse"]:
        raise CommandError("Cannot forward standard input to the tasks of --reuse. To run without it, add --no-input.")

    def submit(options: dict[str, Any]) -> SubmittedDocument:
        return job_body.submit_job(command, given | options, pip=pip, attached=1)

    code, job_id = run_attached(submit, quiet=quiet, has_input=has_input)
    _receive_results(job_id, quiet=quiet)
    may_be_image = not given["image"] and not click.get_current_context().meta[job.DASHES]
    if code == COMMAND_NOT_FOUND and may_be_image and not quiet and not os.path.isfile(command[0]):
        print(f"fofoca: If {command[0]} is an image, use --image {command[0]}.", file=sys.stderr)
    raise click.exceptions.Exit(code)


def has_redirected_input() -> bool:
    try:
        return may_have_data(sys.stdin.fileno())
    except OSError, ValueError:  # Standard input is closed.
        return False


def run_attached(
    submit: Callable[[dict[str, Any]], SubmittedDocument], *, quiet: bool, has_input: bool
) -> tuple[int, int]:
    """Submit a job, connect its standard streams, and return its exit code and its ID.

    `submit` receives additional fields of the job's `life`, and must set `attached`.
    """
    forwards = has_input and connect.agents().get_cluster_version().json()["active"] >= 11
    if has_input and not forwards:
        _refuse_input()
    accepted = submit({"stdin_open": True} if forwards else {})
    forwarder = None
    if forwards:
        forwarder = InputForwarder(connect.agents(), accepted["id"], sys.stdin.fileno())
    try:
        code = follow_output(accepted, quiet=quiet)
    except click.exceptions.Exit as interruption:  # The job is cancelled, and may have written files.
        code = interruption.exit_code
    finally:
        if forwarder:
            forwarder.close()
    if forwarder and forwarder.failure and code:
        print(f"fofoca: Cannot forward standard input: {printable(forwarder.failure).rstrip('.')}.", file=sys.stderr)
        code = INCOMPLETE
    if has_input and not forwards and not code:  # The writer of a pipe may have been slow.
        _refuse_input()
    return code, accepted["id"]


def _refuse_input() -> None:
    """Raise CommandError if standard input has data, which a cluster that is being upgraded cannot take."""
    if has_unread_data(sys.stdin.fileno()):
        raise CommandError(
            "Cannot forward standard input before cluster version 11. Add -i to forward it, or </dev/null to ignore it."
        )


def _receive_results(job_id: int, *, quiet: bool) -> None:
    if job_body.is_synced():
        receive_results(job_id, ".", quiet=quiet)


def follow_output(accepted: SubmittedDocument, *, quiet: bool, stdout_fd: int = 1) -> int:
    """Stream the output of a job that was submitted with `attached`, and return its exit code."""
    if not quiet:
        print_warnings(accepted)
    job_id: int = accepted["id"]
    agents = connect.agents()
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    on_retry = None if quiet else _retry_reporter(agents, job_id)
    outputs = [
        _OutputThread(agents, job_id, "stdout", stdout_fd, on_retry),
        _OutputThread(agents, job_id, "stderr", 2, on_retry),
    ]
    try:
        for output in outputs:
            output.start()
        finished_job = _wait(agents, job_id, quiet)
        for output in outputs:
            output.join()
    except KeyboardInterrupt:
        pipe_closed = any(output.pipe_closed for output in outputs)
        open_outputs = [] if pipe_closed else outputs
        _cancel(agents, job_id, quiet or pipe_closed, open_outputs)
        raise click.exceptions.Exit(PIPE_CLOSED if pipe_closed else INTERRUPTED) from None
    except AgentUnreachable:
        print_warning(
            as_advice(f"job {job_id} may still be running. Check `fofoca job show {job_id}` before you repeat it")
        )
        raise
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
    if finished_job["state"] != "succeeded" and not quiet:
        print(f"fofoca: {describe_outcome(finished_job)}", *memory_advice(finished_job), sep="\n  ", file=sys.stderr)
    if exit_code := job_exit_code(finished_job):
        return exit_code
    return INCOMPLETE if any(output.incomplete for output in outputs) else 0


def _retry_reporter(agents: Agents, job_id: int) -> Callable[[int, int], None]:
    """Return a function of a task's index and attempt that prints, once, why the earlier attempts have ended."""
    reported = set[tuple[int, int]]()
    lock = threading.Lock()

    def report(index: int, attempt: int) -> None:
        with lock, contextlib.suppress(AgentUnreachable, ApiProblem):  # The output matters more than this note.
            for task in agents.get_job(f"{job_id}.{index}").json()["tasks"][:1]:
                for earlier in task["previous"]:
                    if earlier["attempt"] < attempt and (index, earlier["attempt"]) not in reported:
                        reported.add((index, earlier["attempt"]))
                        text = f"attempt {earlier['attempt']} of task {index} ended: {printable(earlier['reason'])}"
                        print(f"fofoca: {text}", file=sys.stderr)

    return report


def _with_terminal(command: tuple[str, ...], options: dict[str, Any], *, interactive: bool, tty: bool) -> NoReturn:
    session.check(options, command)
    name = options["name"] or os.path.basename(command[0])
    click.get_current_context().meta[job.DASHES] = True  # The placeholder is never a local file.
    placeholder = ("sh", "-c", PLACEHOLDER_SCRIPT)
    accepted = job_body.submit_job(placeholder, {**options, "name": job_name(name), "args": False}, session=command)
    print_warnings(accepted)
    agents = connect.agents()

    def resolve() -> list[str]:
        if not options["args"]:
            return list(command)
        return session.image_command(agents, options["image"], command)

    code = session.run(agents, accepted["id"], resolve, interactive=interactive, tty=tty)
    _receive_results(accepted["id"], quiet=False)
    raise click.exceptions.Exit(code)


def job_exit_code(finished_job: JobDocument) -> int:
    codes = [_task_exit_code(task) for task in finished_job["tasks"]]
    if highest := max(codes, default=TASK_FAILED):
        return highest
    return 0 if finished_job["state"] == "succeeded" else TASK_FAILED


def _task_exit_code(task: TaskDocument) -> int:
    if task["state"] == "succeeded":
        return 0
    if task["state"] == "cancelled":  # its own exit status may not be known yet
        return TASK_FAILED
    code = int(task.get("exit_code") or 0)
    return code if 0 < code <= CODE_MAX else TASK_FAILED


def _wait(agents: Agents, job_id: int, quiet: bool) -> JobDocument:
    finished_job = wait_for(agents, job_id, time.monotonic() + EXPLAIN_AFTER_S, known=True)
    if finished_job is None and not quiet:
        with contextlib.suppress(AgentUnreachable, ApiProblem):  # an agent may be restarting
            finished_job = _print_pending_reason(agents, job_id)
    finished_job = finished_job or wait_for(agents, job_id, None, known=True)
    assert finished_job is not None  # There is no deadline.
    return with_all_tasks(finished_job, lambda first: agents.get_job(job_id, first=first).json())


def _print_pending_reason(agents: Agents, job_id: int) -> JobDocument | None:
    """Print once why the job is pending. On a terminal, also show image download progress.

    Returns the job if it finishes in the meantime, and otherwise None.
    """
    last_printed = ""
    finished_job = None
    while finished_job is None:
        explained = agents.explain_job(job_id).json()
        if explained["state"] != "pending":
            return None
        activities = [task["doing"] for task in explained["tasks"] if task.get("doing")]
        activity = activities[0] if activities else ""
        text = activity or last_printed or explained["summary"]
        if text != last_printed:
            state = "pending" if explained["pending_tasks"] else "starting"
            lines = [*conclusion_lines(explained), f"job {job_id} is {state}: {printable(text)}"]
            print("fofoca: " + "\n  ".join(lines), file=sys.stderr)
        if explained["pending_tasks"] or not sys.stderr.isatty():
            return None
        last_printed = text
        finished_job = wait_for(agents, job_id, time.monotonic() + PROGRESS_S, known=True)
    return finished_job


def _cancel(agents: Agents, job_id: int, quiet: bool, outputs: Sequence[_OutputThread]) -> None:
    """Cancel the job, and wait for it to stop and for its remaining output. A second Ctrl-C stops waiting."""
    with contextlib.suppress(KeyboardInterrupt):
        agents.cancel_job(job_id)
        deadline = time.monotonic() + STOP_S_MAX
        finished_job = wait_for(agents, job_id, deadline, known=True)
        for output in outputs:
            output.join(max(0.0, deadline - time.monotonic()))
        if not quiet:
            outcome = describe_outcome(finished_job) if finished_job else f"job {job_id} is being cancelled"
            print(f"fofoca: {outcome}", file=sys.stderr)


class _OutputThread(threading.Thread):
    """A thread that prints either stdout or stderr of all tasks. It continues across agent restarts and has no timeout.

    `pipe_closed` is set if the reader closed the pipe. `incomplete` is set if some output is missing.
    """

    def __init__(
        self, agents: Agents, job_id: int, name: str, descriptor: int, on_retry: Callable[[int, int], None] | None
    ) -> None:
        super().__init__(daemon=True)
        self._on_retry = on_retry
        self._agents = agents
        self._job_id = job_id
        self._name = name
        self._descriptor = descriptor
        self.pipe_closed = self.incomplete = False
        self._may_gain_tasks = True

    def run(self) -> None:
        try:
            self._copy()
        except OSError as error:
            if is_closed_pipe(error):
                # Exit as a local command would. The main thread handles this signal like Ctrl-C.
                self.pipe_closed = True
                signal_main_thread(signal.SIGTERM)
                return
            hint = f"Run `fofoca logs {self._job_id}` to see the output stored on the node."
            print(f"fofoca: Cannot write {self._name}: {error.strerror}. {hint}", file=sys.stderr)
            self.incomplete = True

    def _copy(self) -> None:
        streams: list[Stream] = []
        last_response_at: float | None = time.monotonic()  # the job was just accepted
        while self._may_gain_tasks or any(not stream.ended for stream in streams):
            try:
                if self._may_gain_tasks:
                    streams += self._new_streams({stream.task for stream in streams})
                last_response_at = last_response_at or time.monotonic()
                follow_all(streams, NEW_TASKS_POLL_S if self._may_gain_tasks else inf)
                if self._may_gain_tasks and all(stream.ended for stream in streams):
                    time.sleep(POLL_INTERVAL_S)
            except (AgentUnreachable, ApiProblem) as error:
                last_response_at = max(
                    (stream.last_response_at for stream in streams if stream.last_response_at), default=last_response_at
                )
                if not is_retryable(error, last_response_at):
                    print(f"fofoca: The rest of {self._name} is unavailable: {error}", file=sys.stderr)
                    self.incomplete = True
                    return
                time.sleep(RETRY_S)
        self.incomplete = any(stream.incomplete for stream in streams)

    def _new_streams(self, known: set[int]) -> list[Stream]:
        """Return streams for the other tasks."""
        job = fetch_all_ranks(self._agents, self._job_id)
        self._may_gain_tasks = is_open_ended(job) and job["state"] in ("pending", "running")
        indices = {task["index"] for task in job["tasks"]}
        prefixed = is_open_ended(job) or len(indices) > 1
        stream = partial(Stream, self._agents, self._job_id, attempt=1, held=True, on_retry=self._on_retry)
        return [stream(index, self._name, prefixed, self._descriptor) for index in sorted(indices - known)]
