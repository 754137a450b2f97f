"""A shell, or another command, on a node of a job, as if it ran on this terminal."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from node.base.client.api_client import Agents
from node.cli.commands.exec import attach
from node.slurm.commands.step import Claim, Inside
from node.slurm.option_parser import Parsed
from node.slurm.steps import Allocation, StepRequest, step_request

THERE = 'cd "$1"; export TERM="$2"; shift 2; exec "$@"'


def on_terminal(
    agents: Agents, allocation: Allocation, words: Sequence[str], folder: str, environment: Mapping[str, str]
) -> int:
    """Run it on the job's first node; return its exit code."""
    return _run(Inside(agents, allocation), 0, words, folder, environment)


def pty_step(agents: Agents, allocation: Allocation, parsed: Parsed, environment: Mapping[str, str]) -> int:
    """The same as a step (`srun --pty`): one task, on the first node that the options leave. Others need not wait."""
    inside, asked = Inside(agents, allocation), step_request(parsed, allocation)
    one = StepRequest(tasks=1, node_count=1, nodes=asked.nodes[:1] or (0,))
    claim, code = Claim(inside, one, parsed.get("job-name") or os.path.basename(parsed.words[0]), overlaps=True), 1
    try:
        code = _run(inside, one.nodes[0], parsed.words, parsed.get("chdir", os.getcwd()), environment)
    finally:
        claim.end(code)
    return code


def _run(inside: Inside, place: int, words: Sequence[str], folder: str, environment: Mapping[str, str]) -> int:
    if inside.own == place:  # the terminal is there already
        with ctrl_c_for_others():
            code = subprocess.call(words, env=environment, cwd=folder)
        return code if code >= 0 else 128 - code
    size, tty = shutil.get_terminal_size(), sys.stdin.isatty()
    asked = {"tty": True, "rows": size.lines, "columns": size.columns} if tty else {}
    there = ["/bin/sh", "-c", THERE, "sh", folder, environment.get("TERM", "dumb")]
    return attach(inside.session(place, [*there, *words], **asked), interactive=True, tty=tty)


@contextmanager
def ctrl_c_for_others() -> Iterator[None]:
    """Ctrl-C is the command's, which gets it from the terminal as we do."""
    before = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
