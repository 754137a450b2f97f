"""Run a shell or another command on one of a job's nodes, attached to this terminal."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from fofoca.documents import ExecBody
from fofoca.transport.agents import Agents
from fofoca_cli.slurm.commands.job_containers import JobContainers
from fofoca_cli.slurm.commands.step_claim import StepClaim
from fofoca_cli.slurm.options.option_parser import ParsedOptions
from fofoca_cli.slurm.options.steps import SlurmAllocation, StepRequest, step_request
from fofoca_cli.support.attach import attach

REMOTE_WRAPPER = 'cd "$1" || [ -t 0 ] || exit 1; export TERM="$2"; shift 2; exec "$@"'
"""Only a user at a terminal, who sees the error, continues in another directory."""


def on_terminal(
    agents: Agents, allocation: SlurmAllocation, words: Sequence[str], directory: str, environment: Mapping[str, str]
) -> int:
    """Run a command on the job's first node and return its exit code."""
    return _run(JobContainers(agents, allocation), 0, words, directory, environment)


def pty_step(agents: Agents, allocation: SlurmAllocation, parsed: ParsedOptions, environment: Mapping[str, str]) -> int:
    """Run a command as an `srun --pty` step: one task on the first selected node. Other steps may overlap with it."""
    containers = JobContainers(agents, allocation)
    request = step_request(parsed, allocation)
    single_task = StepRequest(tasks=1, node_count=1, nodes=request.nodes[:1] or (0,))
    claim = StepClaim(
        containers, single_task, parsed.get("job-name") or os.path.basename(parsed.words[0]), overlaps=True
    )
    code = 1
    try:
        code = _run(containers, single_task.nodes[0], parsed.words, parsed.get("chdir", os.getcwd()), environment)
    finally:
        claim.release(code)
    return code


def _run(
    containers: JobContainers, node_index: int, words: Sequence[str], directory: str, environment: Mapping[str, str]
) -> int:
    if containers.local_index == node_index:  # the terminal is already on that node
        with ignore_ctrl_c():
            code = subprocess.call(words, env=environment, cwd=directory)
        return code if code >= 0 else 128 - code  # As in a shell, signal N gives 128 + N.
    size = shutil.get_terminal_size()
    tty = sys.stdin.isatty()
    tty_options: ExecBody = {"tty": True, "rows": size.lines, "columns": size.columns} if tty else {}
    wrapper = ["/bin/sh", "-c", REMOTE_WRAPPER, "sh", directory, environment.get("TERM", "dumb")]
    return attach(containers.session(node_index, [*wrapper, *words], **tty_options), interactive=True, tty=tty)


@contextmanager
def ignore_ctrl_c() -> Iterator[None]:
    """Ignore Ctrl-C in this process. The child command receives it directly from the terminal."""
    previous_handler = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous_handler)
