"""A task that survives the OOM kill of one of its processes is reported, and stopped only if it has requested that."""

import pytest

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell


def kill_process(shell: Shell, job: int) -> None:
    shell.wait_for_task(job, "running")
    (run,) = shell.running(job)
    shell.cluster.hosts[run.host].workloads.oom_kills[run.name] = 1
    shell.advance(5)


@with_shell
def test_kill_is_reported_once_and_the_task_continues(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    job = shell.submit("--image", "busybox", "--", "serve")
    kill_process(shell, job)
    assert "the kernel killed 1 of its processes" in shell.output(f"fofoca job show {job}")
    shell.advance(120)
    assert shell.output(f"fofoca events --json {job}").count("task.out-of-memory") == 1
    assert [run.attempt for run in shell.running(job)] == [1]


@pytest.mark.parametrize(
    ("command", "is_stopped"),
    [
        ("fofoca submit --image busybox --memory 100M --retry-memory 1G -- serve", True),
        ("sbatch --parsable --oom-kill-step --wrap true", True),
        ("sbatch --parsable --oom-kill-step=1 --wrap true", True),
        ("sbatch --parsable --oom-kill-step=0 --wrap true", False),
    ],
)
@with_shell
def test_task_is_stopped_at_once_on_request(shell: Shell, command: str, is_stopped: bool) -> None:
    shell.start_cluster([HostSpec()])
    job = int(shell.login("ana").output(command))
    kill_process(shell, job)
    assert (1 not in [run.attempt for run in shell.running(job)]) == is_stopped
