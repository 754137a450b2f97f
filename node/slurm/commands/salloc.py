"""salloc: have nodes for as long as a command runs here, or a shell on the first of them.

The shell is there, as with Slurm's `use_interactive_step`: its programs run on the nodes that were asked for, and
`mpirun` is where its tasks can reach it.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence

from node.base.terminal.streams import verbatim
from node.cli import connect
from node.slurm.commands.allocation import ENDS_WAIT, HOLD, KEEP, NewAllocation, at_once, wanted
from node.slurm.commands.terminal import ctrl_c_for_others, on_terminal
from node.slurm.option_parser import Parsed
from node.slurm.sbatch_options import SALLOC
from node.slurm.syntax import parse_signal


def main(arguments: Sequence[str]) -> int:
    """Wait for nodes, run the command with them in its environment, and give them back."""
    parsed = SALLOC.parse(arguments)
    quiet = "quiet" in parsed
    alone = "no-shell" in parsed
    name = os.path.basename(parsed.words[0]) if parsed.words else "interactive"
    nodes, agents = wanted("salloc", parsed, SALLOC, name, KEEP if alone else HOLD), connect.agents()
    made = NewAllocation(agents, nodes, quiet=quiet, kept=not alone, within_s=at_once(parsed))
    _say(f"Granted job allocation {made.job}", quiet)
    if "bell" in parsed and sys.stderr.isatty():
        sys.stderr.write(verbatim("\a", sys.stderr))
    if alone:
        return 0
    code = 1
    try:
        if parsed.words:
            code = _run(parsed, made)
        else:
            shell = os.environ.get("SHELL", "/bin/sh")
            code = on_terminal(agents, made.allocation, [shell], os.getcwd(), os.environ)
    finally:
        if made.revoked.is_set():
            _say(f"Job allocation {made.job} has been revoked.", quiet)
        else:
            _say(f"Relinquishing job allocation {made.job}", quiet)
            made.end(0)
    return code


def _slurm_variables(made: NewAllocation) -> dict[str, str]:
    of_task = ("PROCID", "LOCALID", "NODEID", "GTIDS", "TASK_PID")
    names = [name for name in made.allocation.variables if name.startswith("SLURM_")]
    return {name: made.allocation.variables[name] for name in names if not name.endswith(of_task)}


def _run(parsed: Parsed, made: NewAllocation) -> int:
    """Ctrl-C is the command's. It is told when its nodes are gone: as `--kill-command` says, or on a terminal."""
    told = parse_signal(parsed.get("kill-command") or "TERM") if "kill-command" in parsed else 0
    told = told or (signal.SIGHUP if sys.stdin.isatty() else 0)
    try:
        with ctrl_c_for_others():
            process = subprocess.Popen(parsed.words, env={**os.environ, **_slurm_variables(made)})
            if told:
                threading.Thread(target=_end_when_revoked, args=(made, process, told), daemon=True).start()
            for number in ENDS_WAIT:
                signal.signal(number, lambda number, _: process.send_signal(number))
            code = process.wait()
    except OSError as error:
        print(f"salloc: error: {parsed.words[0]}: {error.strerror}", file=sys.stderr)
        return 1
    return code if code >= 0 else 128 - code


def _end_when_revoked(made: NewAllocation, process: subprocess.Popen[bytes], told: int) -> None:
    made.revoked.wait()
    process.send_signal(told)


def _say(text: str, quiet: bool) -> None:
    if not quiet:
        print(f"salloc: {text}", file=sys.stderr, flush=True)
