"""Commands that select an element of an array of gangs reach all its ranks."""

from pathlib import Path

from node.agent.data_directory import DataDirectory
from node.agent.notify import texts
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
    history = shell.output("fofoca job history").splitlines()[1:]
    assert sorted(line.split(",")[1] for line in history) == ["0", "0/1", "1", "1/1"]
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


@with_shell
def test_usage_of_each_attempt_includes_all_ranks(shell: Shell) -> None:
    shell.start_cluster([HostSpec(2)] * 2)
    ana = shell.login("ana")
    job = int(ana.output("sbatch --parsable --array=0 -N2 -c2 --wrap true"))
    for action in ("scontrol requeue", "scancel"):
        shell.advance(3)
        for run in shell.running(job):
            run.use_cores(1 if run.host == "n2" else 0)
            run.used_bytes = (300 if run.host == "n2" else 100) << 20
        shell.advance(60)
        ana.output(f"{action} {job}")
    shell.advance(3)
    rows = ana.output(f"sacct -DnP -o totalcpu,maxrss -j {job}").splitlines()
    assert {row[:3] for row in rows} == {"01:"}
    assert rows[-1].endswith("|307200K")
    assert "CPU Utilized: 00:01:" in ana.output(f"seff {job}")
    (summary,) = shell.api().get(f"/v1/jobs?ids={job}&tasks=all").json()
    mail = "\n".join(texts.lines(summary))
    assert "on n1, n2" in mail
    assert "requested 4 cores but used 1." in mail


@with_shell
def test_element_that_cannot_start_preempts_nothing(shell: Shell) -> None:
    shell.start_cluster([HostSpec(config={"resources": {"extra": {"gpu": count}}}) for count in "014"], ha=True)
    shell.ok("settings", "set", "partition/urgent", "tier=5")
    shell.ok("settings", "set", "preemption/default", "mode=requeue", "run_min=10s")
    ana = shell.login("ana")
    victims = ana.output("sbatch --parsable --array=0-4 -G1 --wrap true")
    shell.advance(5)
    ana.output("sbatch -p urgent --array=0-1 -N2 -G3 --wrap true")
    shell.advance(15)
    assert ana.output(f"sacct -DnXP -o state -j {victims}").count("PREEMPTED") == 3
