"""The interactive mode of scontrol, which reads one command per line."""

import shlex
import signal
import sys
from collections.abc import Iterator, Sequence

from fofoca_cli.slurm.commands.program import run

REQUEUE_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""The signals that `requeue` ignores, because a job that requeues itself receives them during the call."""


def run_prompt(options: Sequence[str]) -> int:
    """Run the commands on stdin with the options of the command line. Return the highest exit code."""
    handlers = {number: signal.getsignal(number) for number in REQUEUE_SIGNALS}
    code = 0
    previous = ""
    for line in _read_lines():
        if line.lower() in ("exit", "quit"):
            break
        command = previous if line == "!!" else line
        try:
            words = shlex.split(command)
        except ValueError as error:
            print(f"scontrol: error: Cannot read the command {command!r}: {error}", file=sys.stderr)
            code = max(code, 1)
            continue
        if words:
            previous = command
            code = max(code, run("scontrol", [*options, *words]))
        for number, handler in handlers.items():
            signal.signal(number, handler)
    return code


def _read_lines() -> Iterator[str]:
    while True:
        if sys.stdin.isatty():
            print("scontrol: ", end="", flush=True)
        line = sys.stdin.readline()
        if not line:
            return
        yield line.strip()
