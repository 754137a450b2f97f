"""Budgets and limits apply to a user's jobs as a whole, at any home node."""

from __future__ import annotations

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


@with_shell
def test_resize_counts_the_jobs_of_all_home_nodes(shell: Shell) -> None:
    ana = start(shell, "cpu_max=2.5")
    for home in ("n1", "n2"):
        job = int(ana.at(home).output("fofoca submit --cpu 1 --image busybox -- sleep 600"))
        shell.wait_for_task(job, "running")
    assert "user ana is limited to 2.5" in ana.ok("job", "update", job, "--cpu", 2).err

    shell.ok("settings", "set", "policy/default", "strict_resize=true")
    ana.ok("job", "update", job, "--cpu", 1)
    shell.advance(5)
    refused = ana("job", "update", job, "--cpu", 2)
    assert refused.code
    assert "user ana is limited to 2.5" in refused.err
    assert "limited" not in ana.ok("job", "update", job, "--cpu", 1.5).err
    shell.ok("job", "update", job, "--cpu", 2)
