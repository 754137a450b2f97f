"""Run a command, and convert every error into one line on stderr and an exit code."""

import contextlib
import os
import sys
from collections.abc import Callable, Sequence
from typing import NoReturn
lazy import traceback

from fofoca.local_system import is_closed_pipe, prepare_streams
from fofoca.transport.json_body import escape_invalid_bytes, is_utf8
from fofoca_cli.base.terminal.streams import (
    EscapedOutput,
    configure_stdout_encoding,
    discard_output,
    is_failed_write,
    open_closed_streams,
)
from fofoca_cli.support import exit_codes
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import AgentUnreachable, ApiProblem, ClientError, NodeError, is_outcome_unknown
from node.base.plain_text import printable, redact_tokens

Command = Callable[[list[str]], int]
INTERNAL = "urn:fofoca:problem:internal"
UNREACHABLE = "urn:fofoca:problem:node-unreachable"


def run(args: list[str], command: Command, reword: Callable[[Exception], str] = str) -> NoReturn:
    """Run a command and exit. `reword` returns the message of an expected error."""
    open_closed_streams()
    prepare_streams()
    configure_stdout_encoding()
    try:
        with EscapedOutput():
            code = _run_reporting_errors(args, command, reword)
        sys.stdout.flush()
    except OSError as error:
        discard_output(1)
        if is_closed_pipe(error):
            sys.exit(exit_codes.PIPE_CLOSED)
        code = report_error(f"Cannot write the output: {error.strerror}.", exit_codes.INCOMPLETE)
    if code == exit_codes.INTERRUPTED and any(map(os.isatty, range(3))):
        # A shell abandons its loop only if the command dies by the signal, as Python does after this exception.
        sys.excepthook = lambda *_: None
        raise KeyboardInterrupt
    sys.exit(code)


def _run_reporting_errors(args: list[str], command: Command, reword: Callable[[Exception], str]) -> int:
    if os.environ.get("FOFOCA_DEBUG"):
        return command(args)
    try:
        return command(args)
    except BrokenPipeError, SystemExit:
        raise
    except KeyboardInterrupt:
        return report_error("interrupted", exit_codes.INTERRUPTED)
    except CommandError as error:
        code = exit_codes.OUTCOME_UNKNOWN if is_outcome_unknown(error) else error.code
        return report_error(reword(error), code, error.details)
    except (NodeError, ClientError) as error:
        return report_error(reword(error), _exit_code(error), getattr(error, "details", ()))
    except UnicodeEncodeError as error:
        word = next((argument for argument in args if not is_utf8(argument)), None)
        if word is None:
            return _report_bug(error)
        return report_error(f"The argument {escape_invalid_bytes(word)!r} is not valid UTF-8.", exit_codes.BAD_INPUT)
    except OSError as error:
        if is_failed_write(error) or is_closed_pipe(error):
            raise
        return _report_bug(error)
    except Exception as error:  # noqa: BLE001 - top level: report bugs as one line, too
        policies = sys.modules.get("scheduler.placement.custom_score")
        if policies is not None and isinstance(error, policies.PolicyError):
            return _report_policy_error(error)
        simulation = sys.modules.get("sim.errors")  # only a few commands import it
        is_simulation_error = simulation is not None and isinstance(error, simulation.SimulationError)
        return report_error(reword(error), exit_codes.BAD_INPUT) if is_simulation_error else _report_bug(error)


def _exit_code(error: NodeError | ClientError) -> int:
    if is_outcome_unknown(error) or (isinstance(error, AgentUnreachable) and error.may_have_changed):
        return exit_codes.OUTCOME_UNKNOWN
    no_response = isinstance(error, AgentUnreachable) and error.is_unresponsive
    if no_response or (isinstance(error, ApiProblem) and error.type == UNREACHABLE):
        return exit_codes.TEMPORARY_FAILURE
    if isinstance(error, ApiProblem) and error.type == INTERNAL:
        return exit_codes.BUG
    return getattr(error, "exit_code", exit_codes.BAD_INPUT)


def _report_policy_error(error: Exception) -> int:
    """Print the traceback of the user's own code, which its author needs."""
    lines = "".join(traceback.format_exception(error.__cause__ or error)).splitlines()
    return report_error(str(error), exit_codes.BAD_INPUT, lines)


def _report_bug(error: Exception) -> int:
    text = " ".join(f"{type(error).__name__}: {error}".split())
    return report_error(f"Unexpected error: {text} (set FOFOCA_DEBUG=1 for a traceback).", exit_codes.BUG)


def report_error(message: str, code: int, details: Sequence[str] = ()) -> int:
    """Flush stdout, print an error on stderr, and return `code`."""
    with contextlib.suppress(OSError):
        sys.stdout.flush()
    lines = [redact_tokens(" ".join(message.split())), *details]
    print("fofoca: " + "\n  ".join(map(printable, lines)), file=sys.stderr)
    return code
