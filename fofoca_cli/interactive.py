"""Implement `fofoca run -i` and `-it`: a single-task job attached to the local standard input or terminal.

The user's command runs in an exec session. The task's main process is a placeholder script that waits for the session
and exits with its exit code. If the client disconnects, the session times out and the job finishes with it.
"""

import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from fofoca.documents import ExecBody
from fofoca.transport.agents import Agents
from fofoca_cli.support.attach import attach
from fofoca_cli.support.exec_session import ExecSession
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from fofoca_cli.support.waiting import is_retryable
from node.base.errors import AgentUnreachable, ApiProblem, ClientError

SESSION_SCRIPT = 'echo $$ >/tmp/.session; "$@"; code=$?; echo $code >/tmp/.session.code; exit $code'
POLL_INTERVAL_S = 0.1
END_WAIT_S = 10
IDLE_TIMEOUT_S = 120
"""How long the command continues to run after the last request from its client."""


def check(options: dict[str, Any], command: Sequence[str]) -> None:
    """Raise CommandError if the job cannot be attached to a terminal or standard input."""
    if not command:
        raise CommandError("No command to run. Add the command after --, for example `-- sh`.")
    if options["args"] and not options["image"]:
        raise CommandError("--args passes arguments to an image's entrypoint. Add --image IMAGE.")
    for option in ("--array", "--each-line", "--each-row", "--nodes"):
        if options[option.removeprefix("--").replace("-", "_")]:
            raise CommandError(
                f"Cannot use {option} with a terminal or standard input: an interactive job has only one task."
            )


def image_command(agents: Agents, image: str, arguments: Sequence[str]) -> list[str]:
    """Return the entrypoint of an image or a stack, followed by `arguments` or else by its CMD. Raises CommandError."""
    try:
        configs = (agents.get_image(name).json()[0]["config"] for name in image.split(";"))
        config = next((config for config in configs if any(config.values())), {})
    except ApiProblem as problem:
        raise CommandError(f"Cannot read the entrypoint of {image}: {problem} Specify the full command.") from None
    command = [*config.get("entrypoint", ()), *(arguments or config.get("cmd", ()))]
    if not command:
        raise CommandError(f"The image {image} has no default command. Add a command, for example `sh`.")
    return command


def run(agents: Agents, job: int, command: Callable[[], Sequence[str]], *, interactive: bool, tty: bool) -> int:
    """Run a command in a job whose main process is `PLACEHOLDER_SCRIPT`, and return its exit code.

    `command` is called once the job runs, when its image has been pulled. The job is cancelled on any exception.
    """
    try:
        wait_until_running(agents, job)
        size = shutil.get_terminal_size()
        request: ExecBody = {
            "argv": ["sh", "-c", SESSION_SCRIPT, "sh", *command()],
            "tty": tty,
            "idle_s": IDLE_TIMEOUT_S,
            "rows": size.lines,
            "columns": size.columns,
        }
        code = attach(ExecSession(agents, job, request), interactive=interactive, tty=tty)
        agents.get_job(job, wait_s=END_WAIT_S)
    except BaseException:
        with suppress(ClientError):
            agents.cancel_job(job)
        raise
    return code


def wait_until_running(agents: Agents, job: int) -> None:
    """Wait until a job runs. Raises CommandError if it finishes first."""
    last_response_s = time.monotonic()
    while True:
        try:
            status = agents.get_job(job).json()
            last_response_s = time.monotonic()
        except (AgentUnreachable, ApiProblem) as error:
            if not is_retryable(error, last_response_s):
                raise
        else:
            if status["state"] == "running":
                return
            if status["state"] != "pending":
                reason = status["tasks"][0]["reason"] if status["tasks"] else status["state"]
                raise CommandError(f"Job {job} did not start: {reason.rstrip('.')}.", TASK_FAILED)
        time.sleep(POLL_INTERVAL_S)
