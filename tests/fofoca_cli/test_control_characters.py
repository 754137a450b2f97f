"""Text from other users cannot control the terminal or forge a line, whichever command prints it."""

import io
import sys
from collections.abc import Callable
from typing import Any

import pytest

from fofoca_cli import error_handling, output, progress
from fofoca_cli.base.terminal import streams
from fofoca_cli.slurm.commands import program
from node.base.errors import ApiProblem
from node.base.plain_text import without_controls
from tests.fofoca_cli.conftest import PreparedAgent, Result
from tests.fofoca_cli.job_responses import BAD, job
from tests.fofoca_cli.service_responses import APP, SITE, service

CONTROLS = "\x1b[2J\x1b]0;title\x07\r\x08\x7f\x9b\u202e\u2066\u2028"
ESCAPED = r"\x1b[2J\x1b]0;title\x07\r\x08\x7f\x9b\u202e\u2066\u2028"
TEXT = f"[bold]{CONTROLS}\nforged"
FAILURE = {"task": 1, "attempt": 1, "node": "n3", "unix_s": 1.0, "reason": TEXT, "last_lines": CONTROLS}
JOB = {
    **job("failed", {**BAD, "reason": TEXT}),
    "counts": {"failed": 1},
    "last_failure": FAILURE,
    "asked": {"command": ["echo", TEXT], "image": TEXT},
    "warnings": [TEXT],
}
EXPLANATION = {**JOB, "summary": TEXT, "reasons": [{"text": f"other {TEXT}"}]}
SCHEDULE = {"name": "tick", "owner": "ana", "every": "5s", "timezone": "UTC", "paused": True, "doing": TEXT, "runs": []}
INSTANCE = {"job": 1, "index": 0, "node": "n1", "version": 1, "state": "running", "ready": False, "addresses": []}
SERVICE = service(doing=TEXT, instances=[{**INSTANCE, "reason": TEXT}], warnings=[TEXT])
PROBLEM = ApiProblem(409, {"title": "conflict", "detail": TEXT})
COMMANDS: dict[str, tuple[str, str, Any]] = {
    "job 1001": ("GET", "/v1/jobs/1001", JOB),
    "job 1002": ("GET", "/v1/jobs/1002", PROBLEM),
    "wait 1001": ("GET", "/v1/jobs/1001", JOB),
    "explain 1001": ("GET", "/v1/jobs/1001/explain", EXPLANATION),
    "cancel 1001": ("DELETE", "/v1/jobs/1001?reruns=1", PROBLEM),
    "service show web": ("GET", "/v1/services/web", SERVICE),
    "service ls": ("GET", "/v1/services", [SERVICE]),
    "schedule ls": ("GET", "/v1/schedules", [SCHEDULE]),
    "schedule pause tick": ("POST", "/v1/schedules/tick/pause", SCHEDULE),
    "site show web": ("GET", "/v1/sites/web", {**SITE, "reason": TEXT}),
    f"app show {APP['name']}": ("GET", "/v1/applications", [{**APP, "about": TEXT}]),
}


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("command", COMMANDS)
def test_commands_print_users_text_escaped_and_on_one_line(
    command: str, agent: PreparedAgent, fofoca: Callable[..., Result]
) -> None:
    agent.prepare(*COMMANDS[command])
    result = fofoca(*command.split())
    printed = result.out + result.err
    assert r"[bold]\x1b[2J" in printed
    assert printed.replace("\n", "").isprintable()
    assert "\nforged" not in printed


def careless_command(_: object) -> int:
    print(CONTROLS, "é\t字")
    sys.stderr.writelines([CONTROLS, "\n"])
    return 0


def test_a_fofoca_command_that_escapes_nothing_is_filtered(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        error_handling.run([], careless_command)
    assert capsys.readouterr() == (f"{ESCAPED} é\t字\n", f"{ESCAPED}\n")


def test_slurm_error_messages_are_filtered(capsys: pytest.CaptureFixture[str]) -> None:
    assert program.run("scontrol", [CONTROLS]) == 1
    assert capsys.readouterr().err == f"invalid keyword: {ESCAPED}\n"


def test_task_output_is_not_filtered(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    with streams.EscapedOutput():
        sys.stdout.buffer.write(CONTROLS.encode())
        sys.stdout.flush()
    assert capfdbinary.readouterr().out == CONTROLS.encode()


def test_only_fofocas_own_colours_and_progress_line_reach_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = Terminal()
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setattr(sys, "stderr", terminal)
    with streams.EscapedOutput():
        print(output.coloured("failed"), "\x1b[32msucceeded")
        progress.replace_line("\rdone")
    assert terminal.getvalue() == "\x1b[31mfailed\x1b[0m \\x1b[32msucceeded\n\r\x1b[K\\rdone"


@pytest.mark.parametrize(("kind", "expected"), [(io.StringIO, CONTROLS), (Terminal, ESCAPED)], ids=["pipe", "terminal"])
def test_a_stored_script_is_exact_in_a_pipe_and_escaped_on_a_terminal(
    kind: type[io.StringIO], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = kind()
    monkeypatch.setattr(sys, "stdout", stream)
    with streams.EscapedOutput():
        streams.print_file(CONTROLS)
    assert stream.getvalue() == expected


def test_ordinary_text_in_any_script_is_unchanged() -> None:
    text = "für\u00a0字 שלום 👩\u200d🔬 a\\b\n"
    assert without_controls(text) == text
