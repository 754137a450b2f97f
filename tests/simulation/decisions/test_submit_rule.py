"""The operator's submission rule covers every way to submit or update a job, and limits apply after it."""

from pathlib import Path

import pytest

from node.agent.submit_rule import RuleFailed, RuleProcess
from scheduler.placement.custom_score import PolicyError
from scheduler.policy_loading import load_function
from scheduler.settings.submit_rule import apply_rule
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

GIB = 1 << 30
EXAMPLE = Path(__file__).parents[3] / "examples/submission-rule"
SLEEP = ("--image", "busybox", "--", "sleep", "1")


@pytest.fixture
def rules(monkeypatch):
    """Call the last rule of a list directly, because a child process cannot follow virtual time."""
    rules = [load_function("short:rule", str(EXAMPLE), "submission rule", "job")]

    async def call(_process, submission):
        try:
            return apply_rule(rules[-1], submission)
        except PolicyError as error:
            raise RuleFailed(str(error)) from error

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
    assert "Closed for the holidays." in shell("job", "update", held, "--pids", "100").err


@with_shell
def test_limits_apply_to_the_request_that_the_rule_returns(shell: Shell, rules) -> None:
    start(shell)
    rules.append(lambda job: setattr(job, "partition", "short"))
    result = shell("submit", "--time", "2h", *SLEEP)
    assert result.code != 0
    assert "short" in result.err


def start_unequal(shell):
    config = {"scheduler": {"submit_rule": "short:rule"}}
    resources = {"reserve_cpu_milli": 0, "reserve_memory_bytes": 0}
    large = HostSpec(8, 16 * GIB, config | {"resources": resources | {"extra": {"gpu": "4"}}})
    shell.start_cluster([HostSpec(2, 4 * GIB, config | {"resources": resources}), large])
    shell.ok("settings", "set", "partition/batch", "default=true")
    shell.ok("settings", "set", "partition/small", "constraints=node=n1")
    shell.advance(3)
    return shell.login("ana")


@with_shell
def test_rule_sees_the_size_that_a_job_can_get(shell: Shell, rules) -> None:
    ana = start_unequal(shell)
    shell.ok("settings", "set", "partition/lean", "memory_per_cpu_max=512M")
    seen = []
    rules.append(seen.append)
    shell.ok("node", "drain", "n2")
    shell.advance(3)
    ana.output("sbatch -H --exclusive -w n2 --wrap true")
    assert seen[-1].cpus == 8
    shell.ok("node", "uncordon", "n2")
    shell.advance(3)
    for options, size, largest in (
        ("-c2", (2, 1, 0, 1), None),
        ("--exclusive", (8, 4, 4, 1), None),
        ("--exclusive -p small", (2, 1, 0, 1), None),
        ("--exclusive -p small,batch", (8, 4, 4, 1), None),
        ("--mem=0", (1, 16, 0, 1), None),
        ("--exclusive --mem=0 -N2", (10, 20, 4, 2), None),
        ("-N1-2 --mem=1G", (1, 1, 0, 1), (2, 2, 0, 2)),
        ("-N1-2 --exclusive --mem=0", (8, 16, 4, 1), (10, 20, 4, 2)),
        ("--mem=1G : --mem=0", (2, 17, 0, 2), None),
        ("-p lean --mem=1G", (1, 1, 0, 1), (2, 1, 0, 1)),
    ):
        ana.output(f"sbatch -H --wrap true {options}")
        job = seen[-1]
        assert (job.cpus, job.memory_bytes / GIB, job.gpus, job.nodes) == size, options
        assert (job.cpus_max, job.memory_bytes_max / GIB, job.gpus_max, job.nodes_max) == (largest or size), options


@with_shell
def test_rule_that_caps_the_size_also_bounds_whole_nodes(shell: Shell, rules) -> None:
    ana = start_unequal(shell)

    def cap(job):
        job.cpus = min(job.cpus, 4)
        job.memory_bytes = min(job.memory_bytes, GIB // 2)

    rules.append(cap)
    for options, cores in (("--exclusive", 4), ("--mem=0", 1), ("--exclusive --mem=0", 4), ("--exclusive -p small", 2)):
        job = int(ana.output(f"sbatch --parsable {options} --wrap true"))
        ana.advance(5)
        assert ana.output(f"sacct -nXP -j {job} -o alloctres").split(",")[1:3] == [f"cpu={cores}", "mem=512M"], options
        (run,) = shell.running(job)
        assert shell.cluster.hosts[run.host].containers[run.name].spec.memory_bytes == GIB // 2
        shell.finish(job)


@with_shell
def test_rule_reads_the_whole_request_and_prints_notices(shell: Shell, rules) -> None:
    ana = start_unequal(shell)
    seen = []
    rules.append(lambda job: seen.append(job) or job.notice("Scratch is purged on Friday."))
    submitted = ana.run("sbatch --parsable -H -n2 -a 1-3 --gres=gpu:1 --comment=x --wrap true")
    assert "sbatch: Scratch is purged on Friday." in submitted.err
    job = seen[-1]
    assert (job.groups, job.has_partition, job.is_interactive, job.previous) == (("ana",), False, False, None)
    assert (job.request["array"], job.request["extra"], job.request["script"]["tasks"]) == ("1-3", {"gpu": 1}, 2)
    updated = ana.run(f"scontrol update jobid={int(submitted.out)} Name=renamed")
    assert "scontrol: Scratch is purged on Friday." in updated.err
    assert (seen[-1].name, seen[-1].previous.name) == ("renamed", "wrap")
    ana.run("salloc --no-shell -p small")
    assert (seen[-1].is_interactive, seen[-1].has_partition) == (True, True)


@with_shell
def test_rule_can_refuse_an_update_of_any_field(shell: Shell, rules) -> None:
    start(shell)
    held = shell.submit("--hold", *SLEEP)

    def rule(job):
        if job.previous and job.request.get("pids_max") != job.previous.request.get("pids_max"):
            job.refuse("The process limit is fixed.")

    rules.append(rule)
    assert "The process limit is fixed." in shell("job", "update", held, "--pids", "100").err


@with_shell
def test_rule_decides_every_update_and_sees_the_new_name_of_a_script(shell: Shell, rules) -> None:
    start(shell)
    ana = shell.login("ana")
    rename = f"scontrol update jobid={int(ana.output('sbatch --parsable --hold --wrap true'))} Name="
    rules.append(lambda job: job.refuse("Reserved name." if job.name == "backup" else "No resizing."))
    assert "No resizing." in ana.run(f"{rename}renamed").err
    assert "Reserved name." in ana.run(f"{rename}backup").err


@with_shell
def test_unknown_partition_is_the_fault_of_the_rule(shell: Shell, rules) -> None:
    start(shell)
    rules.append(lambda job: setattr(job, "partition", "shrot"))
    assert "Ask an operator to fix the rule" in shell("submit", *SLEEP).err
    shell.advance(2)
    assert "rule.failed" in shell.ok("events", "--json").out


@with_shell
def test_shards_count_as_a_gpu_and_are_sized_by_the_partition_that_the_rule_chooses(shell: Shell, rules) -> None:
    def rule(job):
        job.partition = "short" if job.gpus else "batch"

    rules.append(rule)
    start(shell)
    shell.ok("settings", "set", "partition/short", "shards_per_gpu=100")
    job = shell.submit("--extra", "shard:25", *SLEEP)
    assert shell.job(job)["asked"]["gpu"] == {"milli": 250, "shards": 25}
