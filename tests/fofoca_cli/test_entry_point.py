"""Tests for the CLI's entry point. An error prints one clear line, sets the right exit code, and shows no traceback."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import pytest

from fofoca_cli.error_handling import report_error
from fofoca_cli.lab import state
from fofoca_cli.output import print_table
from fofoca_cli.program import program
from fofoca_cli.progress import progress_line
from fofoca_cli.quick import find_quick_command
from node.base.errors import AgentUnreachable, ApiProblem, NoAgent
from node.base.version import version
from tests.waiting import eventually


def commands(group: click.Group, path: tuple[str, ...] = ()) -> list[tuple[tuple[str, ...], click.Command]]:
    entries: list[tuple[tuple[str, ...], click.Command]] = []
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        entries.append(((*path, name), command))
        if isinstance(command, click.Group):
            entries += commands(command, (*path, name))
    return entries


def test_every_command_and_option_has_help() -> None:
    for path, command in commands(program):
        assert command.help, path
        for parameter in command.params:
            if isinstance(parameter, click.Option):
                assert parameter.help, (path, parameter.name)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (("submit", "--", "echo", "x\udcff"), "argv: 'x\\\\xff' is not valid"),
        (("submit", "--env", "A=\udcff", "--", "true"), "A: '\\\\xff' is not valid"),
        (("jobs", "--owner", "\udcff"), "'\\\\xff' is not valid UTF-8"),
        (("settings", "set", "user/\udcff", "shares=2", "--replace"), "'user/\\\\xff' is not valid UTF-8"),
    ],
)
def test_non_utf_8_argument_is_rejected(
    fofoca: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...], told: str
) -> None:
    monkeypatch.setenv("FOFOCA_API", "http://127.0.0.1:9")
    result = fofoca(*words)
    assert (result.code, told in result.err) == (2, True), result.err


@pytest.mark.parametrize("group", ["lab", "image", "token", "sim"])
def test_group_without_subcommand_shows_help(fofoca: Callable[..., Any], group: str) -> None:
    result = fofoca(group)
    assert (result.code, result.err) == (0, "")
    assert result.out == fofoca(group, "--help").out


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["frobnicate"], "frobnicate"),
        (["submit"], "No command to run"),
        (["submit", "--memory", "64Q", "--", "true"], "64Q"),
        (["submit", "--cpu", "-1", "--", "true"], "cpu"),
        (["submit", "--env", "=VALUE", "--", "true"], "=VALUE"),
        (["submit", "--time", "soon", "--", "true"], "soon"),
        (["job", "1abc"], "1abc"),
        (["job", "0"], "0"),
        (["wait"], "ID"),
        (["wait", "1001", "--timeout", "x"], "timeout"),
        (["jobs", "--node-api", "ftp://nowhere"], "ftp://nowhere"),
        (["token", "create", "--user", "x", "--key", "/nonexistent"], "/nonexistent"),
        (["agent", "--config", "/nonexistent.toml"], "/nonexistent.toml"),
    ],
)
def test_usage_error_is_one_line_with_exit_code_2(fofoca: Callable[..., Any], words: list[str], said: str) -> None:
    result = fofoca(*words)
    assert result.code == 2
    (line,) = result.err.splitlines()
    assert line.startswith("fofoca: ")
    assert said in line
    assert result.out == ""


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (NoAgent("http://10.0.0.1:8642", "connection refused"), 2),
        (AgentUnreachable("http://10.0.0.1:8642", "no answer within 10 s"), 75),
        (ApiProblem(404, {"title": "unknown job", "detail": "no job 1001\nsecond line"}), 2),
        (KeyboardInterrupt(), 130),
        (BrokenPipeError(), 141),
        (ZeroDivisionError("oops"), 70),
    ],
)
def test_every_exception_becomes_one_line_and_exit_code(
    fofoca: Callable[..., Any], agent: Any, error: BaseException, code: int
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise error

    agent.get = fail
    result = fofoca("job", "1001")
    assert result.code == code
    assert len(result.err.splitlines()) == (0 if code == 141 else 1)
    assert "Traceback" not in result.err


def test_control_characters_in_untrusted_text_are_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(["NAME", "WHY"], [["a\x1b[2Jb", "one\ntwo"], ["é", None]])
    report_error("no \x1b]0;title\x07", 2, ["\x9b2J"])
    out, told = capsys.readouterr()
    assert out.splitlines() == ["NAME       WHY", "a\\x1b[2Jb  one\\ntwo", "é"]
    assert told.splitlines() == ["fofoca: no \\x1b]0;title\\x07", "  \\x9b2J"]


@pytest.mark.parametrize(("encoding", "printed"), [("", b"\xe2\x96\x88 gr\xfcn\n"), ("ascii", b"? gr?n\n")])
def test_printing_works_in_every_encoding(encoding: str, printed: bytes) -> None:
    show = "import sys, fofoca_cli.error_handling as e; e.configure_stdout_encoding(); print(chr(0x2588), sys.argv[1])"
    environment = {**os.environ, "LC_ALL": "C", "PYTHONIOENCODING": encoding}
    done = subprocess.run([sys.executable, "-c", show, b"gr\xfcn"], env=environment, capture_output=True, check=False)
    assert (done.returncode, done.stdout) == (0, printed), done.stderr


def test_token_in_typographic_quotes_is_named(fofoca: Callable[..., Any], tmp_path: Any, monkeypatch: Any) -> None:
    monkeypatch.setenv("FOFOCA_API", f"unix://{tmp_path}/api")
    monkeypatch.setenv("FOFOCA_TOKEN", "“secret”")
    result = fofoca("jobs")
    assert (result.code, "typographic quote" in result.err, "secret" in result.err) == (2, True, False), result.err


def test_debug_variable_reraises_internal_error(
    fofoca: Callable[..., Any], agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent.prepare("GET", "/v1/jobs/1", ZeroDivisionError("oops"))
    monkeypatch.setenv("FOFOCA_DEBUG", "1")
    from fofoca_cli.program import run

    with pytest.raises(ZeroDivisionError):
        run(["job", "1"])


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_prints_script_for_shell(fofoca: Callable[..., Any], shell: str) -> None:
    result = fofoca("completion", shell)
    assert result.code == 0
    assert f"_FOFOCA_COMPLETE={shell}_complete" in result.out
    assert ("COMP_WORDBREAKS=${COMP_WORDBREAKS//:}" in result.out) == (shell == "bash"), "image:tag is one word"


def test_lab_node_in_power_transition_is_reported(fofoca: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> None:
    holder = (os.getpid(), state.start_ticks(os.getpid()))
    node = state.LabNode("n1", 1, "", 0, 0, "", "", "", "", "no-such-network", *holder)
    monkeypatch.setattr(state, "load", lambda: state.Lab("lxc", True, "", (node,), 0))
    result = fofoca("lab", "exec", "n1", "--", "true")
    assert (result.code, "n1 is starting or stopping" in result.err) == (1, True)


def test_progress_is_printed_once_without_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    with progress_line(0.01) as report:
        report("making 3 nodes")
        said = eventually("the step is printed", lambda: capsys.readouterr().err)
    assert said + capsys.readouterr().err == "making 3 nodes ...\n"


@pytest.mark.parametrize("argument", ["version", "--version"])
def test_version_matches_running_code(fofoca: Callable[..., Any], argument: str) -> None:
    result = fofoca(argument)
    assert (result.code, result.out) == (0, f"fofoca {version()}\n")


@pytest.mark.parametrize("words", [["version"], ["--version"], ["jobs"], ["jobs", "--json"]])
def test_fast_path_prints_same_output_as_full_program(
    fofoca: Callable[..., Any], agent: Any, words: list[str], capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    entry = {"id": 1001, "name": "a", "owner": "x", "home": "n1", "state": "running", "tasks": {"running": 1}}
    agent.prepare("GET", "/v1/jobs", [{**entry, "submitted_unix_s": 0.0}])
    whole = fofoca(*words)
    command = find_quick_command(words)
    assert command is not None
    assert command(words) == whole.code == 0
    sys.stdout.flush()
    assert capfdbinary.readouterr().out.decode() == whole.out


def test_frequent_commands_do_not_import_click() -> None:
    show = (
        "import sys; import fofoca_cli.support.connect; from fofoca_cli import quick, error_handling, job_list; "
        "print(*sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", show], capture_output=True, text=True, check=True)
    assert not {"click", "inspect", "ssl", "http.client", "importlib.metadata"} & set(done.stdout.split())


def test_jobs_and_submit_do_not_import_cluster_models() -> None:
    show = "import sys; from fofoca_cli.commands import jobs, submit; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", show], capture_output=True, text=True, check=True)
    assert not {"chardet", "msgspec", "scheduler.model.job", "rich", "trio", "ssl"} & set(done.stdout.split())


@pytest.mark.parametrize("words", [[], ["jobs", "--help"], ["jobs", "x"], ["version", "x"], ["submit", "true"]])
def test_uncommon_command_lines_bypass_the_fast_path(words: list[str]) -> None:
    assert find_quick_command(words) is None


def test_agent_starts_through_fast_path(tmp_path: Path) -> None:
    config = tmp_path / "agent.toml"
    started = ["agent", "--config", str(config)]
    assert find_quick_command(started) is None  # the full program reports the error
    config.touch()
    assert find_quick_command(started) == find_quick_command([*started, "--first-start", "new"])
    assert find_quick_command(started) is not None
    for more in (["--check"], ["--help"], ["--first-start"], ["--first-start", "a", "b"]):
        assert find_quick_command([*started, *more]) is None


@pytest.mark.parametrize(("name", "warns"), [("own", True), ("mine", False)])
def test_agent_check_warns_about_a_root_that_hides_user_volumes(fofoca, tmp_path, name, warns):
    config = tmp_path / "agent.toml"
    config.write_text(f'[files.volumes]\n{name} = "/srv/data"\n')
    result = fofoca("agent", "--check", "--config", str(config))
    assert result.code == 0, result.err
    assert ("hides the user volumes" in result.err) == warns
