"""The operator's submission rule covers every way to submit or update a job, and limits apply after it."""

from __future__ import annotations

from pathlib import Path

import pytest

from node.agent.submit_rule import RuleProcess
from scheduler.policy_loading import load_function
from scheduler.settings.submit_rule import apply_rule
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

EXAMPLE = Path(__file__).parents[3] / "examples/submission-rule"
SLEEP = ("--image", "busybox", "--", "sleep", "1")


@pytest.fixture
def rules(monkeypatch):
    """Call the last rule of a list directly, because a child process cannot follow virtual time."""
    rules = [load_function("short:rule", str(EXAMPLE), "submission rule", "job")]

    async def call(_process, submission):
        return apply_rule(rules[-1], submission)

    monkeypatch.setattr(RuleProcess, "_call", call)
    return rules


def start(shell):
    shell.start_cluster([HostSpec(config={"scheduler": {"submit_rule": "short:rule"}})])
    shell.ok("settings", "set", "partition/batch", "default=true")
    shell.ok("settings", "set", "partition/short", "time_limit_max=1h")


def partition_of(shell, job):
    return shell.output(f"squeue -h -j {job} -o %P").strip()


@with_shell
def test_example_routes_submissions_updates_and_reruns(shell: Shell, rules) -> None:
    start(shell)
    assert "rule set the partition to short" in shell.ok("submit", "--time", "10m", *SLEEP).err
    job = shell.submit("--hold", "--time", "10m", *SLEEP)
    assert partition_of(shell, job) == "short"
    shell.ok("job", "update", job, "--time", "2h")
    assert partition_of(shell, job) == "batch"
    shell.ok("cancel", job)
    assert "rule set the partition to short" in shell.ok("job", "rerun", job, "--time", "5m").err


@with_shell
def test_slurm_commands_show_the_changes(shell: Shell, rules) -> None:
    start(shell)
    ana = shell.login("ana")
    submitted = ana.run("sbatch --parsable --hold -t 120 -p short --wrap true")
    assert "sbatch: the cluster's submission rule set the partition to batch" in submitted.err
    updated = ana.run(f"scontrol update jobid={int(submitted.out)} Partition=short")
    assert "scontrol: the cluster's submission rule set the partition to batch" in updated.err


@with_shell
def test_refusal_reaches_the_user_of_each_command(shell: Shell, rules, tmp_path: Path) -> None:
    start(shell)
    finished = shell.submit(*SLEEP)
    shell.ok("wait", finished)
    held = shell.submit("--hold", *SLEEP)
    shell.ok("submit", "--every", "day@03:00", "--name", "nightly", *SLEEP)
    workflow = tmp_path / "flow.toml"
    workflow.write_text('[jobs.one]\nimage = "busybox"\ncommand = ["true"]\n')
    rules.append(lambda job: job.refuse("Closed for the holidays."))
    for command in (
        ("submit", *SLEEP),
        ("submit", "--array", "0-3", *SLEEP),
        ("run", *SLEEP),
        ("submit", "--every", "day@04:00", *SLEEP),
        ("schedule", "run", "nightly"),
        ("submit", "--file", str(workflow)),
        ("job", "rerun", finished),
        ("job", "update", held, "--memory", "100M"),
    ):
        result = shell(*command)
        assert result.code != 0, command
        assert "Closed for the holidays." in result.err, command
    shell.ok("job", "update", held, "--pids", "100")


@with_shell
def test_limits_apply_to_the_request_that_the_rule_returns(shell: Shell, rules) -> None:
    start(shell)
    rules.append(lambda job: setattr(job, "partition", "short"))
    result = shell("submit", "--time", "2h", *SLEEP)
    assert result.code != 0
    assert "short" in result.err
