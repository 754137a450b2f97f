"""Commands that select an element of an array of gangs reach all its ranks."""

from __future__ import annotations

from pathlib import Path

from node.agent.data_directory import DataDirectory
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.edges.runtime import Run


def work_directory(shell: Shell, run: Run) -> Path:
    return DataDirectory(shell.cluster.hosts[run.host].data_dir).work / run.name


def outputs_below(root: Path) -> dict[str, str]:
    return {str(path.parent.relative_to(root)): path.read_text() for path in root.rglob("out")}


@with_shell
def test_output_includes_all_ranks(shell: Shell) -> None:
    shell.start_cluster([HostSpec(1)] * 2)
    job = int(shell.output("fofoca submit --array 0-1 --nodes 2 -- write hi"))
    expected = ["[0/1] hi", "[0] hi", "[1/1] hi", "[1] hi"]
    assert sorted(shell.run(f"fofoca logs -f {job}", timeout_s=20).out.splitlines()) == expected
    assert shell.output(f"fofoca logs {job}.1") == "[1] hi\n[1/1] hi"
    with shell.client() as client:
        assert client.job(job).logs(1, rank=1) == "hi\n"


@with_shell
def test_artifacts_include_all_ranks(shell: Shell) -> None:
    shell.start_cluster([HostSpec(2)] * 2)
    job = int(shell.output("fofoca submit --array 0-1 --nodes 2 --artifact out -- sleep 600"))
    shell.advance(3)
    for run in shell.running(job):
        (work_directory(shell, run) / "out").write_text(run.host)
    shell.finish(job)
    shell.advance(5)
    expected = {"0/0": "n1", "0/1": "n2", "1/0": "n1", "1/1": "n2"}
    with shell.client() as client:
        client.job(job).download(shell.home / "results")
    assert outputs_below(shell.home / "results") == expected

    body = {"argv": ["serve"], "image": "busybox", "files": {"inputs": [{"job": job, "directory": "in"}]}}
    reader = shell.api().post("/v1/jobs", body).json()["id"]
    shell.advance(3)
    (run,) = shell.running(reader)
    assert outputs_below(work_directory(shell, run) / "in") == expected


@with_shell
def test_pause_and_node_listing_include_all_ranks(shell: Shell) -> None:
    shell.start_cluster([HostSpec(2)] * 2)
    job = int(shell.output("fofoca submit --array 0-1 --nodes 2 -- sleep 600"))
    shell.advance(3)
    shell.ok("job", "pause", f"{job}.1", f"{job}.0/1")
    shell.advance(1)
    tasks = shell.api().get_job(job, ranks=1).json()["tasks"]
    assert [task["frozen"] for task in tasks] == [False, True, True, True]
    assert f"{job}.1/1" in shell.output("fofoca node show n2")
