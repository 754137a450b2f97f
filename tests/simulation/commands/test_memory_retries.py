"""`--retry-memory` runs a task that ran out of memory again with more, within its owner's limits."""

import pytest

from node.containers.runtime.protocol import Exit
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

SUBMIT = "fofoca submit --image busybox --memory 256M --attempts 1"


def sizes(shell: Shell, job: int) -> dict[int, int]:
    """Return the megabytes of each running task of a job."""
    return {run.allocation.id.index: run.allocation.spec.request.memory_bytes >> 20 for run in shell.running(job)}


def kill(shell: Shell, job: int, *indices: int, oom: bool = True) -> None:
    for run in shell.running(job):
        if run.allocation.id.index in indices:
            ending = Exit(exit_code=137, signal=9, oom_killed=True) if oom else Exit(exit_code=0)
            shell.cluster.hosts[run.host].containers[run.name].plan(shell.cluster.clock.now_s, ending)
    shell.advance(10)


@with_shell
def test_each_task_grows_up_to_the_ceiling_and_is_charged_for_its_size(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 2)
    job = int(shell.output(f"{SUBMIT} --retry-memory 800M --array 0-2 -- serve"))
    shell.advance(5)
    kill(shell, job, 0, 1)
    assert sizes(shell, job) == {0: 512, 1: 512, 2: 256}
    kill(shell, job, 1)
    shell.ok("job", "update", job, "--cpu", "500m")
    assert sizes(shell, job) == {0: 512, 1: 800, 2: 256}
    kill(shell, job, 1)
    kill(shell, job, 0, 2, oom=False)
    assert "out of memory at 800M, the most that --retry-memory allows" in shell.ok("job", "show", job).out
    assert "raised to 512M" in shell.ok("job", "show", f"{job}.0").out
    charged = shell.output(f"sacct -nXPD -j {job}_1 -o alloctres").split()
    assert [line.partition("mem=")[2].partition(",")[0] for line in charged] == ["256M", "512M", "800M"]


@pytest.mark.parametrize(
    ("setting", "cause"),
    [
        ("user/ana memory_max=400M", "ana"),
        ("partition/small default=true memory_per_node_max=400M", "small"),
        ("", "node"),
    ],
)
@with_shell
def test_memory_stays_within_limits_and_nodes(shell: Shell, setting: str, cause: str) -> None:
    shell.start_cluster([HostSpec(memory_bytes=(8 << 30) if setting else (400 << 20))])
    if setting:
        shell.output(f"fofoca settings set {setting}")
    job = int(shell.with_token("ana").output(f"{SUBMIT} --retry-memory 4G -- serve"))
    shell.advance(5)
    kill(shell, job, 0)
    assert sizes(shell, job) == {0: 400}
    kill(shell, job, 0)
    (task,) = shell.api().get_job(job).json()["tasks"]
    assert task["state"] == "failed"
    assert cause in task["reason"].partition("cannot retry with more")[2]


@with_shell
def test_raised_memory_waits_for_the_quota_and_survives_a_restart(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 2)
    shell.output("fofoca settings set user/ana memory_max=800M")
    job = int(shell.with_token("ana").output(f"{SUBMIT} --retry-memory 4G --array 0-4 -- serve"))
    shell.advance(5)
    kill(shell, job, 0)
    assert sizes(shell, job) == {1: 256, 2: 256}
    shell.cluster.hosts["n1"].crash()
    shell.cluster.hosts["n1"].start()
    shell.advance(40)
    assert sizes(shell, job) == {1: 256, 2: 256}
    kill(shell, job, 1, oom=False)
    assert sizes(shell, job) == {0: 512, 2: 256}
    kill(shell, job, 0, oom=False)
    assert sizes(shell, job) == {2: 256, 3: 256, 4: 256}


@with_shell
def test_option_is_refused_where_it_could_have_no_effect(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    for options in ("256M", "1G --nodes 2", "1G --exclusive", "1G --kind service"):
        refused = shell.run(f"{SUBMIT} --retry-memory {options} -- serve")
        assert refused.code != 0
        assert "--retry-memory" in refused.err


@with_shell
def test_advice_after_running_out_of_memory_works(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    job = int(shell.output(f"{SUBMIT} -- serve"))
    shell.advance(5)
    kill(shell, job, 0)
    advice = f"fofoca job rerun {job} --failed --memory 512M"
    for verb in ("show", "explain"):
        assert advice in shell.ok("job", verb, job).err
    rerun = int(shell.output(advice))
    shell.advance(5)
    assert sizes(shell, rerun) == {0: 512}
