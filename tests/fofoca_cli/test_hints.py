"""Tests that errors name the typed option, that expected option names work, and that hints name things that exist."""

import ast
import re
import subprocess
from functools import cache
from pathlib import Path

import click
import pytest

from fofoca_cli import suggestions
from fofoca_cli.commands.exec import CHANGE_DIRECTORY
from fofoca_cli.program import program
from node.base.errors import ApiProblem
from tools.generate.command_reference import commands

ROOT = Path(__file__).parents[2]
INVOCATION = re.compile(r"(?:`|[Rr]un:? |^ *)fofoca ((?:--?)?[a-z][^`\n]*)", re.MULTILINE)
OPTION = re.compile(r"(?<![\w`-])--[a-z][a-z0-9-]+|(?<=`)--[a-z][a-z0-9-]+")
OTHER_PROGRAM = re.compile(
    r"\b(curl|sacct|sbatch|nsenter|tar --|etcd|firewall-cmd|systemctl)|^\W*(-[Am] |--\w+=)|--option="
)
"""Matches a text that names the options of another program."""
OTHER_PROGRAMS = (
    "fofoca_cli/slurm/", "node/ledger/etcd/", "node/host/preflight/firewall.py", "fofoca_cli/dockerfile.py",
    "fofoca_cli/image_build.py", "fofoca_cli/lab_urls.py", "fofoca_cli/buildkit_flags.py",
)  # fmt: skip
"""Source whose messages mostly name the options of other programs."""


@cache
def texts():
    """Return (path, text) for every string in the source. An interpolated value appears as `X`."""
    found = []
    for package in ("cluster", "scheduler", "sim", "node", "fofoca_cli"):
        for path in (ROOT / package).rglob("*.py"):
            source = path.read_text()
            for node in ast.walk(ast.parse(source)) if "fofoca " in source or "--" in source else ():
                parts = node.values if isinstance(node, ast.JoinedStr) else [node]
                if isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str)):
                    text = "".join(part.value if isinstance(part, ast.Constant) else "X" for part in parts)
                    found.append((str(path.relative_to(ROOT)), text))
    for pattern in ("*.js", "*.html"):
        found += [(str(path.relative_to(ROOT)), path.read_text()) for path in (ROOT / "node").rglob(pattern)]
    return found


def option_names(command):
    return {"--help", *(name for param in command.params for name in (*param.opts, *param.secondary_opts))}


def unknown_word(invocation):
    """Return the first command or long option of an invocation that does not exist, or "" if all exist."""
    command = program
    words = re.split(r" -- | \| |; ", invocation)[0].split()
    while words and isinstance(command, click.Group) and re.fullmatch(r"[a-z][a-z-]*", words[0]):
        command = command.get_command(click.Context(command), word := words.pop(0))
        if command is None:
            return word
    return next((option for option in OPTION.findall(" ".join(words)) if option not in option_names(command)), "")


def test_hint_checker_finds_unknown_commands_and_options():
    assert [unknown_word(invocation) for invocation in ("service revert web", "exec --gpus 1", "logs 1 --follow")] == [
        "revert", "--gpus", "",
    ]  # fmt: skip


def test_every_command_named_in_the_source_exists_with_its_options():
    invocations = [(path, invocation) for path, text in texts() for invocation in INVOCATION.findall(text)]
    assert len(invocations) > 200
    assert {(path, invocation) for path, invocation in invocations if unknown_word(invocation)} == set()


def test_every_option_named_in_a_sentence_exists():
    known = option_names(program).union(*(option_names(command) for _, command in commands()))
    named = {
        (path, option)
        for path, text in texts()
        if path.endswith(".py")
        and " " in text
        and not path.startswith(OTHER_PROGRAMS)
        and not OTHER_PROGRAM.search(text)
        for option in OPTION.findall(text)
    }
    assert {(path, option) for path, option in named if option not in known} == set()
    assert set(suggestions.OPTIONS.values()) <= known


@pytest.mark.parametrize(
    ("typed", "hint"),
    [
        ("undrain n1", "Use `fofoca node uncordon`."),
        ("rollout undo web", "Use `fofoca service rollback`."),
        ("rollout restart web", "Use `fofoca service restart`."),
        ("get nodes", "Use `fofoca node ls`."),
        ("get pods", "Use `fofoca job ls`."),
        ("service ls --user ana", "Use --owner."),
        ("submit -u ana", "Use --user."),
        ("submit --gres=gpu", "Use --extra."),
        ("submit --cpus=2", "or --limit-cpu to limit them."),
        ("exec --mount a:/b 1 ls", "Unknown option --mount. See `fofoca exec --help`."),
    ],
)
def test_usage_error_hint_matches_the_typed_command(fofoca, typed, hint):
    result = fofoca(*typed.split())
    assert (result.code, result.err.endswith(f"{hint}\n")) == (2, True), result.err


@pytest.mark.parametrize(
    ("typed", "start"),
    [
        ("submit --memory 64Q -- true", "--memory: '64Q' is not valid. "),
        ("submit --mem=64Q -- true", "--mem: '64Q' is not valid. "),
        ("submit --attempts 0 -- true", "--attempts: 0 is not "),
        ("submit --gpus all -- true", "--gpus: 'all' is not valid. "),
        ("submit --gpus 1 --extra gpu:2 -- true", "--gpus: '1' is not valid. Use either "),
        ("reserve r --nodes n1 --user ana --start x --for 1h", "--start: 'x' is not valid. "),
        ("jobs --state bad", "--state: 'bad' is not valid. "),
    ],
)
def test_error_names_the_typed_option(fofoca, agent, typed, start):
    agent.prepare(
        "GET",
        "/v1/jobs",
        ApiProblem(400, {"detail": 'state: "bad" is not valid. Use a state.', "field": "state", "value": "bad"}),
    )
    assert fofoca(*typed.split()).err.startswith(f"fofoca: {start}")


def test_error_about_a_file_value_keeps_the_key(fofoca, agent, tmp_path):
    (tmp_path / "web.toml").write_text('name = "web"\nmemory = "64Q"\n')
    assert fofoca("service", "deploy", "-f", str(tmp_path / "web.toml")).err.startswith("fofoca: memory: '64Q'")


def test_too_large_file_is_reported_with_its_size(fofoca, agent, tmp_path):
    (tmp_path / "data").write_bytes(bytes(600_000))
    assert "data has 600,000 bytes" in fofoca("submit", "--config", f"/d=@{tmp_path}/data", "--", "true").err
    assert "/dev/zero is too large" in fofoca("submit", "--secret", "d=@/dev/zero", "--", "true").err


def test_expected_option_names_are_accepted(fofoca, agent):
    agent.prepare("POST", "/v1/jobs", {"id": 1})
    fofoca("submit", "--gpus", "a100:2", "-m", "1G", "--job-name", "n", "-v", "d:/d", "--", "true")
    fofoca("submit", "--extra", "gpu:a100:2", "--memory", "1G", "--name", "n", "--volume", "d:/d", "--", "true")
    first, second = agent.requests
    assert first == second
    agent.prepare("GET", "/v1/jobs", [])
    fofoca("jobs", "--user", "ana")
    assert agent.requests[-1][2]["owner"] == "ana"


def test_exec_runs_in_the_working_directory(fofoca, agent, tmp_path):
    (directory := tmp_path / "a $b").mkdir()
    fofoca("exec", "-w", str(directory), "1", "--", "pwd")
    argv = agent.requests[0][2]["argv"]
    assert subprocess.run(argv, capture_output=True, text=True, check=True).stdout == f"{directory}\n"
    missing = ["sh", "-c", CHANGE_DIRECTORY, "sh", str(tmp_path / "missing"), "true"]
    assert subprocess.run(missing, capture_output=True, check=False).returncode == 126


def test_pending_explanation_starts_with_the_conclusion(fofoca, agent):
    response = {"summary": "1 task waiting: a; b; queue leader n1", "reasons": [{"text": "a; b"}], "unschedulable": "x"}
    agent.prepare("GET", "/v1/jobs/1/explain", response | {"id": 1, "state": "pending"})
    agent.prepare("POST", "/v1/jobs?test_only=1", response | {"places": {}, "start_in_s": None, "waiting": 0})
    causes = "1 task waiting: a; b\n  queue leader n1\n"
    assert fofoca("explain", "1").out == f"Unschedulable: x.\n  1 pending: {causes}"
    assert fofoca("submit", "--test-only", "--", "true").out == f"Unschedulable: x.\n  {causes}"


def test_update_help_shows_no_defaults_because_omitted_settings_are_unchanged(fofoca):
    assert "[default: 256M]" not in fofoca("update", "--help").out
    assert "[default: 256M]" in " ".join(fofoca("submit", "--help").out.split())


def test_explanation_of_finished_job_prints_its_state_once(fofoca, agent):
    response = {"id": 1, "state": "succeeded", "pending_tasks": 0, "summary": "the job has finished: succeeded"}
    agent.prepare("GET", "/v1/jobs/1/explain", response)
    assert fofoca("explain", "1").out == "1 succeeded: the job has finished\n"


def test_submit_warns_about_script_directives_like_sbatch(fofoca, agent, tmp_path):
    script = tmp_path / "job.sh"
    script.write_text("#!/bin/sh\n#SBATCH -o /no-such-directory/out\ntrue\n")
    agent.prepare("GET", "/v1/settings/policy", [])
    agent.prepare("GET", "/v1/settings/partition", [])
    agent.prepare("POST", "/v1/jobs", {"id": 1001})
    result = fofoca("submit", str(script))
    assert result.code == 0
    assert "--output writes to /no-such-directory" in result.err
    assert fofoca("submit", "--strict", str(script)).code == 2
    assert "--output" not in fofoca("submit", "-o", "/out", str(script)).err
