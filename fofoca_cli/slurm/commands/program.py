"""The entry point of all Slurm commands. The name under which it is invoked selects the command.

Errors use Slurm's wording and exit codes, on which other tools depend.
"""

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import redirect_stderr, suppress
from typing import Any, NoReturn, TextIO, cast
lazy import resource
lazy from importlib import import_module

from fofoca_cli.base.running_release import retain_modules
from fofoca_cli.base.terminal.streams import (
    EscapedOutput,
    configure_stdout_encoding,
    discard_output,
    is_failed_write,
    open_closed_streams,
)
from fofoca_cli.slurm.agent_client import ClusterUnreachable
from fofoca_cli.slurm.options.option_parser import HelpRequested, OptionError, OptionSyntaxError
from fofoca_cli.support import repeated_commands
from fofoca_cli.support.exit_codes import INCOMPLETE, OUTCOME_UNKNOWN, die_by_signal
from node.base.errors import ClientError, InvalidValue, NodeError, is_outcome_unknown
from node.host.slurm_commands import LONG_COMMANDS
from node.host.slurm_commands import SLURM_COMMANDS as COMMANDS
lazy from fofoca_cli.slurm.options import sbatch_options as options
lazy from fofoca_cli.slurm.options.submission_messages import invalid_option_message

VERSION = "slurm 23.11.4"
"""The Slurm version whose options and formats the commands implement. Other tools parse it."""

BAD_OPTION = 255
NO_CONTROLLER = "Unable to contact slurm controller (connect failure)"
"""Clients match this text to distinguish an outage from a job that no longer exists."""
OUTAGE_PREFIXES = {
    "squeue": "slurm_load_jobs error", "scontrol": "slurm_load_jobs error", "sinfo": "slurm_load_partitions",
    "sbatch": "sbatch: error: Batch job submission failed", "srun": "srun: error: Unable to allocate resources",
    "salloc": "salloc: error: Job submit/allocate failed", "sprio": "Couldn't get priority factors from controller",
    "scancel": "scancel: error: Kill job error",
}  # fmt: skip
"""The prefix that each command prints before `NO_CONTROLLER`, as observed in Slurm 22.05."""

Command = Callable[[Sequence[str]], int]


class _Diagnostics:
    """A stderr that ignores write errors, so that an unprintable warning cannot stop a command halfway."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        with suppress(OSError):
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        with suppress(OSError):
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def main() -> NoReturn:
    """Run the command selected by the program name or the first argument, and exit.

    The process exits without interpreter shutdown, which would take as long as the command itself.
    """
    try:
        repeated_commands.start_server_if_requested()
        code = run_command()
        repeated_commands.count_command()
    except KeyboardInterrupt as interruption:
        die_by_signal(interruption)
    os._exit(code)


def run_command() -> int:
    """Run the command in `sys.argv`. This is the entry point of the command server's workers."""
    open_closed_streams()
    retain_modules()
    name = os.path.basename(sys.argv[0])
    arguments = sys.argv[1:]
    if name not in COMMANDS and arguments:
        name, *arguments = arguments
    if name in LONG_COMMANDS:
        repeated_commands.require_own_process()
    _restore_locale()
    try:
        return run(name, arguments)
    finally:
        for stream in (sys.stdout, sys.stderr):
            try:
                stream.flush()
            except OSError:  # Either the command has already failed, or only diagnostics are lost.
                discard_output(stream.fileno())


def _restore_locale() -> None:
    """Undo Python's LC_CTYPE coercion (PEP 538), so that jobs inherit the caller's real environment."""
    if os.environ.get("LC_CTYPE") != "C.UTF-8":
        return
    with open("/proc/self/environ", "rb") as file:
        original_entries = [variable for variable in file.read().split(b"\0") if variable.startswith(b"LC_CTYPE=")]
    del os.environ["LC_CTYPE"]
    if original_entries:
        os.environb[b"LC_CTYPE"] = original_entries[0].removeprefix(b"LC_CTYPE=")


def run(name: str, arguments: Sequence[str]) -> int:
    """Run one command and return its exit code. Raises KeyboardInterrupt."""
    configure_stdout_encoding()
    diagnostics = cast("TextIO", _Diagnostics(sys.stderr))
    with redirect_stderr(diagnostics), EscapedOutput():
        try:
            return _run_and_flush(name, arguments)
        except FileNotFoundError:
            if _has_working_directory():
                raise
            print(f"{name}: error: The current directory no longer exists. Change to another one.", file=sys.stderr)
            return 1
        except (MemoryError, RuntimeError) as error:
            limits = _tight_limits()
            if not limits:
                raise
            reason = str(error) or "out of memory"
            print(f"{name}: error: {reason}. Raise the limit of `ulimit {limits}`.", file=sys.stderr)
            return 1


def _run_and_flush(name: str, arguments: Sequence[str]) -> int:
    """Run a command and deliver its output. A failure to do so never hides the command's own exit code."""
    code = 0
    try:
        code = _run(name, arguments)
        sys.stdout.flush()
    except BrokenPipeError:  # The reader needs no more output, as in `squeue | head`.
        discard_output(1)
    except OSError as error:
        if not is_failed_write(error):
            raise
        discard_output(1)
        print(f"{name}: error: Cannot write the output: {error.strerror}.", file=sys.stderr)
        return code or INCOMPLETE
    return code


def _run(name: str, arguments: Sequence[str]) -> int:
    if name not in COMMANDS:
        print(
            f"fofoca: {name} is not a supported Slurm command. Supported commands: {', '.join(COMMANDS)}",
            file=sys.stderr,
        )
        return 2
    if arguments[:1] in (["--version"], ["-V"]):
        print(VERSION)
        return 0
    if arguments[:1] in (["--help"], ["--usage"]):
        print(_help(name, arguments[0].removeprefix("--")))
        return 0
    try:
        return _command(name)(arguments)
    except HelpRequested as request:
        print(VERSION if str(request) == "version" else _help(name, str(request)))
        return 0
    except ClusterUnreachable as error:
        print(f"{OUTAGE_PREFIXES.get(name, f'{name}: error')}: {NO_CONTROLLER}\n{name}: {error}", file=sys.stderr)
        return 1
    except OptionError as error:
        print("\n".join(f"{name}: {line}" for line in str(error).splitlines()), file=sys.stderr)
        if isinstance(error, OptionSyntaxError):
            print(f'Try "{name} --help" for more information', file=sys.stderr)
            return BAD_OPTION if name in ("srun", "salloc") else 1
        return 1
    except InvalidValue as error:
        return _report_invalid_value(name, error)
    except (NodeError, ClientError) as error:
        print("\n".join(f"{name}: error: {line}" for line in str(error).splitlines()), file=sys.stderr)
        return OUTCOME_UNKNOWN if is_outcome_unknown(error) else 1


def _has_working_directory() -> bool:
    try:
        os.getcwd()
    except FileNotFoundError:
        return False
    return True


def _tight_limits() -> str:
    """Return the options of `ulimit` for the limits that are low enough to prevent this process from having threads."""
    minimums = {
        "-d": (resource.RLIMIT_DATA, 1 << 30),
        "-v": (resource.RLIMIT_AS, 1 << 30),
        "-u": (resource.RLIMIT_NPROC, 256),
    }
    options = []
    for option, (kind, minimum) in minimums.items():
        soft_limit, _ = resource.getrlimit(kind)
        if soft_limit < minimum:
            options.append(option)
    return " ".join(options)


def _report_invalid_value(name: str, error: InvalidValue) -> int:
    """Print an invalid value's error and return the exit code. The submission commands add Slurm's own message."""
    message = str(error)
    code = 1
    if name in ("sbatch", "srun", "salloc"):
        sentence, code = invalid_option_message(error)
        message = f"{message}\n{sentence}"
    print("\n".join(f"{name}: error: {line}" for line in message.splitlines()), file=sys.stderr)
    return code


USAGE_ARGUMENTS = {
    "sbatch": "executable [args...]", "srun": "executable [args...]", "salloc": "[command [args...]]",
    "scancel": "[job_id[_array_id][.step_id]]", "scontrol": "[command]", "sacctmgr": "[command]", "seff": "job_id",
    "sbcast": "source destination", "sreport": "report", "scrontab": "[file]",
}  # fmt: skip
"""The positional arguments in each command's usage line."""


def _help(name: str, kind: str) -> str:
    tables = {"sbatch": options.SBATCH, "srun": options.SRUN, "salloc": options.SALLOC}
    module = import_module(f"fofoca_cli.slurm.commands.{name}")
    table = tables.get(name) or module.OPTIONS
    sections = options.HELP_SECTIONS if name in tables else {}
    words = USAGE_ARGUMENTS.get(name, "")
    if kind == "usage":
        return getattr(module, "USAGE", f"Usage: {name} {table.usage_text()} {words}".rstrip())
    heading = getattr(module, "HELP_HEADING", f"Usage: {name} [OPTIONS] {words}".rstrip() + "\n")
    return f"{heading}\n{table.help_text(sections)}{getattr(module, 'MORE_HELP', '')}"


def _command(name: str) -> Command:
    command: Command = import_module(f"fofoca_cli.slurm.commands.{name}").main
    return command
