"""A task waits for files that may be on absent hosts, and fails only if they are gone."""

import pytest

from node.agent.data_directory import DataDirectory
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.edges.power import CONFIG
from tests.waiting import eventually

pytestmark = pytest.mark.slow

HOME = "n1"
TASK = ("--image", "busybox", "--cpu", "100m", "--attempts", "1")
OUTAGE_S = 200
RESUMED_S = 45


def start(shell: Shell, *, ha: bool = False) -> Shell:
    """Start a cluster whose home node stores no files, and in which more nodes remain than a task would try."""
    shell.start_cluster([HostSpec(config=CONFIG if ha else {})] * (5 if ha else 7), ha=ha)
    shell.ok("node", "drain", HOME)
    shell.advance(10)
    return shell.at(HOME)


def produce(shell: Shell, job: int, text: str) -> None:
    for run in eventually("the job runs", lambda: shell.running(job)):
        (DataDirectory(shell.cluster.hosts[run.host].data_dir).work / run.name / "data").write_text(text)


def received(shell: Shell, job: int) -> set[str]:
    work = (DataDirectory(shell.cluster.hosts[run.host].data_dir).work / run.name for run in shell.running(job))
    return {(directory / "data").read_text() for directory in work}


def archive(shell: Shell) -> tuple[str, list[str]]:
    """Wait for the only archive, and return its digest and its holders."""
    (file,) = eventually("a file is stored", lambda: shell.ok("file", "ls", "--json").json)
    assert HOME not in file["nodes"]
    return file["digest"], file["nodes"]


def held_job(shell: Shell, kind: str, **fields: object) -> int:
    """Submit a held job that needs a file with the text "saved"."""
    body = {"image": "busybox", "argv": ["serve"], "cpu_milli": 100, "attempts_max": 1, **fields}
    source = shell.submit(*TASK, "--artifact", "data", "--", "serve")
    produce(shell, source, "saved")
    shell.finish(source)
    shell.ok("wait", source)
    files = {"uploads": [archive(shell)[0]]} if kind == "upload" else {"inputs": [{"job": source}]}
    return shell.api().post("/v1/jobs", {**body, "files": files, "queueing": {"hold": True}}).json()["id"]


def cut_power(shell: Shell, hosts: list[str]) -> None:
    for name in hosts:
        shell.cluster.hosts[name].power_cut()


def assert_waits_and_resumes(shell: Shell, job: int, holders: list[str]) -> None:
    earlier_runs = len(shell.attempts(job))
    shell.advance(OUTAGE_S)
    assert len(shell.attempts(job)) == earlier_runs
    assert shell.task(job)["state"] == "pending"
    assert f"may be on absent hosts: {', '.join(holders)}" in " ".join(shell.ok("job", job).out.split())

    shell.cluster.hosts[holders[-1]].heal()
    shell.advance(RESUMED_S)
    assert received(shell, job) == {"saved"}


@pytest.mark.parametrize("kind", ["upload", "input"])
@pytest.mark.parametrize("fault", ["power_cut", "freeze"])
@with_shell
def test_task_waits_for_the_hosts_of_its_files(shell: Shell, kind: str, fault: str) -> None:
    shell = start(shell)
    job = held_job(shell, kind)
    _, holders = archive(shell)
    for name in holders:
        getattr(shell.cluster.hosts[name], fault)()
    shell.advance(30)
    shell.ok("job", "release", job)

    assert_waits_and_resumes(shell, job, holders)


@with_shell
def test_task_waits_for_the_hosts_of_its_checkpoint(shell: Shell) -> None:
    shell = start(shell)
    job = shell.submit(*TASK, "--attempts", "2", "--artifact", "data", "--checkpoint-every", "10s", "--", "serve")
    produce(shell, job, "saved")
    shell.advance(30)
    _, holders = archive(shell)
    cut_power(shell, holders)

    assert_waits_and_resumes(shell, job, holders)


@with_shell
def test_gang_keeps_the_artifacts_of_its_earlier_attempt_while_it_waits(shell: Shell) -> None:
    shell = start(shell)
    job = shell.submit(*TASK, "--nodes", "2", "--artifact", "data", "--resume", "--", "serve")
    produce(shell, job, "saved")
    shell.advance(8)
    shell.output(f"scontrol requeuehold {job}")
    shell.advance(20)
    holders = sorted({node for file in shell.ok("file", "ls", "--json").json for node in file["nodes"]})
    cut_power(shell, holders)
    shell.advance(30)
    shell.ok("job", "release", job)
    shell.advance(OUTAGE_S)
    assert not shell.running(job)

    shell.start_hosts(*holders)
    shell.advance(RESUMED_S)
    assert received(shell, job) == {"saved"}


@with_shell
def test_task_fails_once_all_holders_are_removed(shell: Shell) -> None:
    shell = start(shell)
    job = held_job(shell, "upload")
    _, holders = archive(shell)
    cut_power(shell, holders)
    shell.advance(30)
    shell.ok("job", "release", job)
    shell.advance(60)
    assert shell.task(job)["state"] == "pending"

    for name in holders:
        shell.ok("node", "rm", "--accept-risk", "running-writers", name)
    shell.advance(OUTAGE_S)
    assert "have expired or were removed" in shell.wait_for_task(job, "failed")["reason"]


@with_shell
def test_removed_files_fail_their_task_although_a_host_is_absent(shell: Shell) -> None:
    shell = start(shell)
    job = held_job(shell, "upload")
    digest, holders = archive(shell)
    shell.ok("file", "rm", "--force", digest)
    cut_power(shell, [max(shell.cluster.hosts.keys() - holders)])
    shell.advance(30)
    shell.ok("job", "release", job)
    shell.advance(60)

    assert "have expired or were removed" in shell.wait_for_task(job, "failed")["reason"]


@with_shell
def test_sleeping_host_and_failover_agent_do_not_prove_that_files_are_gone(shell: Shell) -> None:
    shell = start(shell, ha=True)
    shell.ok("node", "sleep", "n5")
    shell.advance(120)
    cut_power(shell, ["n4"])
    shell.advance(120)

    response = shell.call(shell.cluster.request, HOME, "GET", f"/v1/files/sha256:{'0' * 64}")

    assert response.status_code == 404
    assert "may be on absent hosts: n4, n5" in response.text
