"""salloc: reserve nodes while a local command runs, or open a shell on the first node.

The shell runs on the allocated node, as with Slurm's `use_interactive_step`. Its programs therefore run on the
requested nodes, and tasks can reach `mpirun`.
"""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress

from fofoca_cli.base.terminal.streams import verbatim
from fofoca_cli.slurm.commands.allocation import (
    ABORT_SIGNALS,
    NewAllocation,
    allocation_request,
    immediate_timeout_s,
)
from fofoca_cli.slurm.commands.terminal import ignore_ctrl_c, on_terminal
from fofoca_cli.slurm.options.command_line import effective_options, parse_components
from fofoca_cli.slurm.options.option_parser import ParsedOptions
from fofoca_cli.slurm.options.sbatch_options import SALLOC, from_environment
from fofoca_cli.slurm.syntax import parse_signal
from fofoca_cli.support import connect
from node.base.notation import job_components
from scheduler.model.placeholders import HOLD, SLEEP_SCRIPT


def main(arguments: Sequence[str]) -> int:
    """Wait for the nodes, run the command with the allocation in its environment, and release the nodes."""
    typed = parse_components(SALLOC, arguments)
    components = effective_options(SALLOC, typed, from_environment("SALLOC", SALLOC, os.environ))
    parsed = components[0]
    quiet = "quiet" in parsed
    no_shell = "no-shell" in parsed
    script = SLEEP_SCRIPT if no_shell else HOLD
    request = allocation_request("salloc", components, SALLOC, "interactive", script)
    agents = connect.agents()
    placeholder = NewAllocation(
        agents, request, quiet=quiet, keep_alive=not no_shell, within_s=immediate_timeout_s(parsed)
    )
    _print_status(f"Granted job allocation {placeholder.job}", quiet)
    if "bell" in parsed and sys.stderr.isatty():
        sys.stderr.write(verbatim("\a", sys.stderr))
    if no_shell:
        return 0
    code = 1
    try:
        if parsed.words:
            code = _run(parsed, placeholder)
        else:
            shell = os.environ.get("SHELL", "/bin/sh")
            code = on_terminal(agents, placeholder.allocation, [shell], os.getcwd(), _outside_of_jobs(os.environ))
    finally:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # Both the login shell and the kernel report a hangup.
        if placeholder.revoked.is_set():
            _print_status(f"Job allocation {placeholder.job} has been revoked.", quiet)
        else:
            _print_status(f"Relinquishing job allocation {placeholder.job}", quiet)
            placeholder.release(0)
    return code


def _slurm_variables(placeholder: NewAllocation) -> dict[str, str]:
    task_suffixes = ("PROCID", "LOCALID", "NODEID", "GTIDS", "TASK_PID")
    variables = placeholder.allocation.variables
    prefixes = job_components.STEP_PREFIXES if job_components.VARIABLE in variables else "SLURM_"
    return {
        name: value
        for name, value in variables.items()
        if name.startswith(prefixes) and not name.endswith(task_suffixes)
    }


def _outside_of_jobs(environment: Mapping[str, str]) -> dict[str, str]:
    """Return an environment without the variables of an enclosing job that the new allocation does not replace."""
    job_prefixes = ("SLURM_ARRAY_", "SLURM_STEP", "SLURM_NTASKS", "SLURM_NPROCS", "FOFOCA_NODES", "FOFOCA_COMPONENT")
    is_nested = "SLURM_JOB_ID" in environment
    return {name: value for name, value in environment.items() if not (is_nested and name.startswith(job_prefixes))}


def _run(parsed: ParsedOptions, placeholder: NewAllocation) -> int:
    """Run the local command, which handles Ctrl-C itself.

    If the allocation is revoked, the command receives the `--kill-command` signal, or SIGHUP if stdin is a terminal.
    """
    if "kill-command" in parsed:
        kill_signal = parse_signal(parsed.get("kill-command") or "TERM")
    else:
        kill_signal = 0
    if not kill_signal and sys.stdin.isatty():
        kill_signal = signal.SIGHUP
    try:
        with ignore_ctrl_c():
            process = subprocess.Popen(parsed.words, env=_outside_of_jobs(os.environ) | _slurm_variables(placeholder))
            if kill_signal:
                threading.Thread(
                    target=_signal_when_revoked, args=(placeholder, process, kill_signal), daemon=True
                ).start()
            for number in ABORT_SIGNALS:
                signal.signal(number, lambda number, _: process.send_signal(number))
            code = process.wait()
    except OSError as error:
        print(f'salloc: error: Unable to exec command "{parsed.words[0]}": {error.strerror}', file=sys.stderr)
        return 1
    return code if code >= 0 else 128 - code  # As in a shell, signal N gives 128 + N.


def _signal_when_revoked(placeholder: NewAllocation, process: subprocess.Popen[bytes], kill_signal: int) -> None:
    placeholder.revoked.wait()
    process.send_signal(kill_signal)


def _print_status(text: str, quiet: bool) -> None:
    if not quiet:
        with suppress(OSError):  # The nodes must also be released after the terminal has closed.
            print(f"salloc: {text}", file=sys.stderr, flush=True)
