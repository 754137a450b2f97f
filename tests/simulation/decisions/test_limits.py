"""Budgets and limits apply to a user's jobs as a whole, at any home node."""

import pytest

from node.driver.cluster_limits import ClusterLimits
from scheduler.model.placeholders import HOLD, PLACEHOLDER_SCRIPT, SLEEP_SCRIPT
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

SBATCH = "sbatch --parsable --mem=50M --wrap true"


def start(shell: Shell, *limits: str) -> Shell:
    """Start a cluster, and return the shell of a user with these limits."""
    shell.start_cluster([HostSpec(cpus=4)] * 2)
    shell.ok("settings", "set", "user/ana", *limits)
    shell.advance(5)
    return shell.login("ana")


def time_limit(user: Shell, job: int) -> str:
    return user.output(f"squeue -h -j {job} -o %l")


@with_shell
def test_default_time_limit_follows_the_unspent_budget(shell: Shell) -> None:
    ana = start(shell, "minutes_max=cpu=8", "budget_decays=false")
    first = int(ana.at("n1").output(SBATCH))
    shell.wait_for_task(first, "running")
    second, explicit, held = (int(ana.at("n2").output(f"{SBATCH} {options}")) for options in ("", "-t 8", "--hold"))
    shell.advance(20)
    shell.finish(first)
    shell.wait_for_task(second, "running")
    assert [time_limit(ana, job) for job in (second, explicit, held)] == ["4:00", "8:00", "4:00"]
    assert not shell.running(explicit)
    assert "budget of user/ana" in ana.run(f"{SBATCH} --hold").err

    shell.ok("settings", "set", "user/ana", "minutes_max=cpu=100")
    eventually("the waiting job gets more time", lambda: time_limit(ana, held) == "50:00")
    assert time_limit(ana, second) == "4:00"
    shell.ok("settings", "remove", "user/ana")
    eventually("the limit goes with the budget", lambda: time_limit(ana, held) == "UNLIMITED")


@with_shell
def test_job_does_not_start_on_the_last_seconds_of_a_budget(shell: Shell) -> None:
    ana = start(shell, "minutes_max=cpu=1", "budget_decays=false")
    first, second = (int(ana.output(SBATCH)) for _ in range(2))
    shell.advance(55)
    shell.finish(first)
    shell.advance(70)
    assert not shell.attempts(second)


def spend_part_of_a_budget(shell: Shell, minutes: int, *, ha: bool = False) -> Shell:
    """Start a cluster, and return the shell of a user whose default time limits are halved."""
    shell.start_cluster([HostSpec(cpus=4)] * (3 if ha else 2), ha=ha)
    shell.ok("settings", "set", "user/ana", f"minutes_max=cpu={minutes}", "budget_decays=false")
    shell.advance(5)
    ana = shell.login("ana")
    job = int(ana.output(SBATCH))
    shell.advance(5)
    shell.finish(job)
    shell.advance(65)
    return ana


@pytest.mark.parametrize(("options", "minutes", "containers"), [("", 2, 1), ("-N2", 4, 2), ("-a 0-59", 2, 1)])
@with_shell
def test_job_is_requeued_at_a_shortened_limit_and_waits_for_a_longer_one(
    shell: Shell, options: str, minutes: int, containers: int
) -> None:
    ana = spend_part_of_a_budget(shell, minutes)
    job = int(ana.output(f"{SBATCH} {options}"))
    dependant = int(ana.output(f"{SBATCH} -t 1 -d afternotok:{job}"))
    shell.advance(150)
    assert shell.attempts(job) == [1] * containers
    assert set(ana.output(f"squeue -h -j {job} -o %T,%r").split()) == {"PENDING,AssocGrpCPUMinutesLimit"}
    assert ana.output(f"squeue -h -j {dependant} -o %r") == "Dependency"
    assert set(ana.output(f"sacct -nXPD -j {job} -o State").split()) == {"REQUEUED", "PENDING"}
    assert "budget covers a longer time limit than 1m" in ana.ok("job", "explain", job).out

    shell.ok("settings", "set", "user/ana", "minutes_max=cpu=100")
    shell.wait_for_task(job, "running", attempt=2)
    shell.advance(70)
    shell.finish(job)
    shell.wait_for_task(job, "succeeded", attempt=2)
    assert "REQUEUED|1" in ana.output(f"sacct -nXPD -j {job} -o State,TimelimitRaw").split()


@with_shell
def test_wait_for_a_longer_limit_survives_a_failover_and_uses_no_retry(shell: Shell) -> None:
    ana = spend_part_of_a_budget(shell, 2, ha=True)
    job = int(ana.at("n3").output("fofoca submit --cpu 1 --attempts 1 --retries 1 --image busybox -- sleep 600"))
    shell.advance(70)
    shell.cluster.hosts["n3"].destroy()
    shell.advance(150)
    assert shell.attempts(job) == [1]
    ana.ok("job", "update", job, "--time", "10s")
    shell.wait_for_task(job, "failed")
    assert shell.attempts(job) == [1, 2, 3]


@with_shell
def test_array_gets_no_second_short_attempt_after_its_budget_is_removed(shell: Shell) -> None:
    ana = spend_part_of_a_budget(shell, 2)
    job = int(ana.output("fofoca submit --cpu 1 --array 0-1 --image busybox -- sleep 70"))
    shell.advance(20)
    shell.ok("settings", "remove", "user/ana")
    shell.advance(180)
    shell.wait_for_task(job, "succeeded")
    assert shell.attempts(job) == [1, 1, 2, 2]
    assert ana.output(f"sacct -nXPD -j {job} -o State,TimelimitRaw").split().count("REQUEUED|1") == 2


@with_shell
def test_job_that_cannot_be_requeued_waits_instead_of_starting_with_a_shortened_limit(shell: Shell) -> None:
    ana = spend_part_of_a_budget(shell, 2)
    submissions = [
        ana.run(f"{SBATCH} --no-requeue"),
        ana.run("sbatch --parsable --mem=50M", stdin=HOLD),
        ana.run("sbatch --parsable --mem=50M", stdin=SLEEP_SCRIPT),
        ana("submit", "--cpu", 1, "--image", "busybox", "--", "sh", "-c", PLACEHOLDER_SCRIPT),
    ]
    shell.advance(40)
    assert ana.output("squeue -h -o %l,%r").split() == ["2:00,AssocGrpCPUMinutesLimit"] * len(submissions)
    assert all("cannot be requeued" in submission.err for submission in submissions)


@with_shell
def test_job_that_has_used_the_whole_budget_times_out(shell: Shell) -> None:
    ana = start(shell, "minutes_max=cpu=1", "budget_decays=false")
    job = int(ana.output(SBATCH))
    shell.advance(70)
    assert ana.output(f"sacct -nXPD -j {job} -o State") == "TIMEOUT"


@with_shell
def test_resize_counts_the_jobs_of_all_home_nodes(shell: Shell) -> None:
    ana = start(shell, "cpu_max=2.5")
    for home in ("n1", "n2"):
        job = int(ana.at(home).output("fofoca submit --cpu 1 --image busybox -- sleep 600"))
        shell.wait_for_task(job, "running")
    shell.advance(5)
    refused = ana("job", "update", job, "--cpu", 2)
    assert refused.code
    assert "user ana is limited to 2.5" in refused.err
    assert "limited" not in ana.ok("job", "update", job, "--cpu", 1.5).err
    shell.ok("job", "update", job, "--cpu", 2)


def limits_of(shell: Shell, name: str) -> tuple[dict[str, float], int | None]:
    (setting,) = shell.ok("settings", "show", name, "--json").json
    return setting["resources_max"], setting["submitted_jobs_max"]


@with_shell
def test_every_spelling_changes_the_same_limit_and_keeps_the_others(shell: Shell, tmp_path) -> None:
    shell.start_cluster([HostSpec(cpus=4)] * 2)
    (tmp_path / "dump").write_text("Account - 'lab':GrpTRES=cpu=3\n")
    change = "fofoca settings set account/lab"
    for command, amounts, jobs in (
        (f"{change} cpu_max=1.5 tasks_max=4 jobs_max=5", {"cpu": 1.5, "tasks": 4}, 5),
        (f"{change} resources_max=gpu=0", {"cpu": 1.5, "tasks": 4, "gpu": 0}, 5),
        (f"{change} cpu_max=8 jobs_max=9 resources_max=gpu=", {"cpu": 8, "tasks": 4}, 9),
        ("sacctmgr -i modify account lab set GrpCPUs=-1 GrpMem=1", {"memory": 1 << 20, "tasks": 4}, 9),
        (f"sacctmgr -i load {tmp_path / 'dump'}", {"cpu": 3, "memory": 1 << 20, "tasks": 4}, 9),
        (f"{change} memory_max= jobs_max=", {"cpu": 3, "tasks": 4}, None),
    ):
        shell.at("n2").output(command)
        assert limits_of(shell, "account/lab") == (amounts, jobs), command
    assert shell.output("sacctmgr -nP show assoc account=lab format=GrpTRES") == "cpu=3"
    assert "resources_max=cpu= for no limit" in shell.run(f"{change} cpu_max=0").err
    for fields in ("jobs_max=-1", "tasks_max=many", "job_resources_max=tasks=1"):
        assert "is not valid" in shell.run(f"{change} {fields}").err
    shell.output(f"{change} resources_max=")
    assert limits_of(shell, "account/lab") == ({}, None)


@with_shell
def test_zeros_in_an_export_of_the_previous_release_limit_nothing(shell: Shell, tmp_path) -> None:
    shell.start_cluster([HostSpec(cpus=4)])
    fields = '"tasks_max": 0, "cpu_milli_max": 0, "memory_bytes_max": 1024, "jobs_max": 0, "resources_max": {"cpu": 8}'
    (tmp_path / "old.json").write_text(f'[{{"kind": "user", "name": "ana", {fields}}}]')
    shell.ok("settings", "load", tmp_path / "old.json")
    assert limits_of(shell, "user/ana") == ({"cpu": 8, "memory": 1024}, None)


@with_shell
def test_jobs_max_counts_the_jobs_of_all_home_nodes(shell: Shell) -> None:
    ana = start(shell, "jobs_max=1")
    ana.at("n1").output(f"{SBATCH} --hold")
    shell.advance(5)
    assert ana.at("n2").run(f"{SBATCH} --hold").code


@with_shell
def test_only_a_growing_job_needs_the_queue_leader(shell: Shell, monkeypatch) -> None:
    ana = start(shell, "resources_max=cpu=3")
    job = int(ana.output("fofoca submit --cpu 1 --image busybox -- sleep 600"))
    shell.wait_for_task(job, "running")

    async def no_response(*_) -> None:
        pass

    monkeypatch.setattr(ClusterLimits, "_headroom_at_leader", no_response)
    assert "the queue leader, which checks limits, is unreachable" in ana("job", "update", job, "--cpu", 2).err
    ana.ok("job", "update", job, "--cpu", 0.5)
