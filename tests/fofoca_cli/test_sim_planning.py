"""Tests for the simulator's sizing and sweep commands."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from fofoca_cli.sim.nodes import summarize_runs
from scheduler.home.history import EndedPage, EndedTask
from sim.planning.scenario import Scenario
from sim.replay.nodes import Demand, NodeSpec
from sim.replay.tasks import place
from sim.traces.swf import read_swf

SWF = "; MaxProcs: 8\n" + "".join(
    f"{job} {job * 60} 0 600 {1 + job % 4} -1 -1 {1 + job % 4} 900 -1 1 {job % 3} -1 -1 -1 -1 -1 -1\n"
    for job in range(1, 200)
)
SACCT = "JobIDRaw|User|Submit|ElapsedRaw|TimelimitRaw|AllocCPUS\n1|ana|100|60|2|4\n2|bo|110|60|2|8\n"


@pytest.fixture
def trace(tmp_path: Path) -> str:
    path = tmp_path / "trace.swf"
    path.write_text(SWF)
    return str(path)


def test_size_finds_cluster_size_and_lists_trials(fofoca: Callable[..., Any], trace: str) -> None:
    args = ["sim", "size", trace, "--target", "p95_wait<10m", "--resamples", "2"]
    size = json.loads(fofoca(*args, "--json").out)
    assert size["share"] >= 0.9
    assert size["figures"]["p95_wait_s"] < 600
    assert size["nodes"]["processor"] == size["figures"]["processors"]
    assert "meets the targets for" in fofoca(*args).out


def test_sweep_resumes_from_output_file(fofoca: Callable[..., Any], trace: str, tmp_path: Path) -> None:
    out = tmp_path / "sweep.jsonl"
    first = fofoca("sim", "sweep", trace, "--policy", "easy,sjbf", "--processors", "24,32", "--out", str(out))
    assert first.code == 0
    assert len(out.read_text().splitlines()) == 4
    more = fofoca(
        "sim", "sweep", trace, "--policy", "easy,sjbf", "--processors", "24,32,40", "--out", str(out), "--json"
    )
    assert len(json.loads(more.out)) == 6
    assert len(out.read_text().splitlines()) == 6


def test_sweep_does_not_reuse_results_of_changed_trace(fofoca: Callable[..., Any], trace: str, tmp_path: Path) -> None:
    args = ["sim", "sweep", trace, "--processors", "24", "--out", str(tmp_path / "sweep.jsonl"), "--json"]
    first = json.loads(fofoca(*args).out)
    Path(trace).write_text(SWF.replace(" 600 ", " 700 "))
    (again,) = json.loads(fofoca(*args).out)
    assert again["figures"]["utilisation"] > first[0]["figures"]["utilisation"]
    assert len((tmp_path / "sweep.jsonl").read_text().splitlines()) == 2


def test_planning_applies_filter_and_reports_bad_lines(fofoca: Callable[..., Any], trace: str, tmp_path: Path) -> None:
    with Path(trace).open("a") as out:
        out.write("200 12000 0 600 4 -1 -1 4 -1 -1 1 1 -1 -1 -1 -1 -1 -1\nno job\n")
    sweep = ["sim", "sweep", trace, "--processors", "24", "--json", "--filter"]
    for name, jobs in (("none", 200), ("strong", 199)):
        done = fofoca(*sweep, name, "--out", str(tmp_path / "sweep.jsonl"))
        assert json.loads(done.out)[0]["figures"]["jobs"] == jobs
        assert f"bad line {trace}:202: the line has 2 fields" in done.err
    assert "skipped: 1 jobs (strong filter)" in done.err
    size = ["sim", "size", trace, "--target", "p95_wait<10m", "--resamples", "0"]
    done = fofoca(*size, "--filter", "strong", "--json")
    assert json.loads(done.out)["figures"]["jobs"] == 199
    assert fofoca(*size, "--strict").code == 2
    pods = tmp_path / "pods.csv"
    pods.write_text("cpu_milli,memory_mib,creation_time,deletion_time\n1000,1024,0,10\nmany,1,0,1\n")
    args = ["sim", "size", "--pods", str(pods), "--target", "refused<1%", "--node-type", "a:cpu=1,memory=1G"]
    assert "bad line" in fofoca(*args, "--resamples", "0").err
    assert fofoca(*args, "--filter", "strong").err == "fofoca: --filter can only be used with TRACE.\n"


def test_sacct_dump_is_replayed(fofoca: Callable[..., Any], tmp_path: Path) -> None:
    path = tmp_path / "dump.txt"
    path.write_text(SACCT)
    report = json.loads(fofoca("sim", "run", str(path), "--processors", "8", "--json").out)
    assert (report["jobs"], report["max_wait_s"]) == (2, 50)


def test_invalid_arguments_exit_2(fofoca: Callable[..., Any], trace: str, tmp_path: Path) -> None:
    for args in (
        ["size", trace, "--target", "speed<3"],
        ["size", trace, "--target", "p95_wait<1m", "--node-type", "big"],
        ["size", "--target", "p95_wait<1m"],
        ["sweep", trace, "--policy", "best", "--out", str(tmp_path / "x")],
        ["sweep", trace, "--processors", "0", "--out", str(tmp_path / "x")],
        ["sweep", "--pods", trace, "--out", str(tmp_path / "x")],
        ["run", trace, "--mapping", trace],
    ):
        result = fofoca("sim", *args)
        assert (result.code, result.out) == (2, ""), args
        assert result.err.startswith("fofoca: ")


CLUSTER = '[[node]]\nname = "a"\ncount = 2\ncpu = 8\nmemory = "8G"\n'
PODS = "cpu_milli,memory_mib,creation_time,deletion_time\n" + "".join(
    f"1000,1024,{number},{number + 5000}\n" for number in range(40)
)


def test_overcommit_ratios_are_compared_and_swept(fofoca: Callable[..., Any], tmp_path: Path) -> None:
    cluster, pods, page, out = (tmp_path / name for name in ("c.toml", "p.csv", "o.html", "s.jsonl"))
    cluster.write_text(CLUSTER)
    pods.write_text(PODS)
    where = ["--cluster", str(cluster), "--pods", str(pods)]
    args = ["sim", "run", *where, "--arrivals", "trace", "--overcommit", "1,2:2", "--usage", "mean=0.3,noise=0"]
    runs = json.loads(fofoca(*args, "--report", str(page), "--json").out)["runs"]
    assert [run["refused"] for run in runs] == [24, 8]
    assert "Memory committed" in page.read_text()
    swept = fofoca("sim", "sweep", *where, "--overcommit", "1,2", "--usage", "mean=0.3", "--out", str(out), "--json")
    assert [round(run["figures"]["refused"] * 40) for run in json.loads(swept.out)] == [24, 8]
    traced = fofoca("sim", "sweep", *where, "--usage", "trace", "--out", str(tmp_path / "t.jsonl"), "--json")
    assert json.loads(traced.out)[0]["figures"]["cpu_used"] > 0
    failing = fofoca(*args, "--failures", "every=1h,repair=10m", "--json")
    assert json.loads(failing.out)["runs"][0]["outages"] >= 0
    assert "the trace has no usage columns" in fofoca(*args[:-1], "trace").err
    for wrong in (
        ["--usage", "speed=1"],
        ["--usage", ""],
        ["--failures", "often=1"],
        ["--overcommit", "x"],
        ["--overcommit", "0"],
    ):
        assert fofoca("sim", "run", *where, "--arrivals", "trace", *wrong).code == 2
    assert fofoca("sim", "run", *where, "--overcommit", "2").code == 2


def test_ctrl_c_shows_sizes_tried(fofoca: Callable[..., Any], trace: str, monkeypatch: pytest.MonkeyPatch) -> None:
    real = Scenario.replay
    sizes = set()

    def pressed_at_the_third(self: Scenario, *args: Any) -> Any:
        sizes.add(self.processors)
        if len(sizes) == 4:
            raise KeyboardInterrupt
        return real(self, *args)

    monkeypatch.setattr(Scenario, "replay", pressed_at_the_third)
    done = fofoca("sim", "size", trace, "--target", "p95_wait<1m", "--resamples", "0", "--json")
    assert done.code == 130
    assert len(json.loads(done.out)["trials"]) == 2
    assert "interrupted. The sizes tried so far are listed" in done.err


def test_interrupted_seed_is_excluded_if_others_completed() -> None:
    whole = place([NodeSpec("n1", 4000, 4096)], [Demand(1000, 1024)] * 4, "best-fit")
    cut = whole._replace(seed=1, allocated_fraction=0.1, complete=False)
    figures = summarize_runs("best-fit", [whole, cut], {})
    assert (figures["allocated_fraction"], figures["complete"]) == (1.0, False)
    assert summarize_runs("best-fit", [cut], {})["allocated_fraction"] == 0.1


def test_history_processor_count_covers_cluster_and_peak_usage(
    fofoca: Callable[..., Any], agent: Any, tmp_path: Path
) -> None:
    """Four 8-core tasks ran concurrently on a node that has since shrunk."""
    task = EndedTask(
        job=1, index=0, name="x", owner="a", account="", kind="batch", state="succeeded", node="n1", attempt=1,
        exit_code=0, submitted_unix_s=1e9, started_unix_s=1e9, ended_unix_s=1e9 + 60, time_limit_s=None,
        cpu_milli=8000, memory_bytes=1 << 30, gang=0, cpu_ns=0, memory_peak_bytes=0,
    )  # fmt: skip
    agent.prepare("GET", "/v1/nodes", [{"name": "n1", "state": "alive", "allocatable": {"cpu_milli": 16_500}}])
    page = EndedPage("n1", tuple(msgspec.structs.replace(task, index=index) for index in range(4)), None)
    agent.prepare("GET", "/v1/nodes/n1/history", msgspec.to_builtins(page))
    assert fofoca("history", "-o", str(tmp_path / "h.swf")).code == 0
    assert read_swf(tmp_path / "h.swf").processors == 32
    agent.prepare("GET", "/v1/nodes/n1/history", msgspec.to_builtins(EndedPage("n1", (task,), None)))
    assert fofoca("history", "-o", str(tmp_path / "h.swf")).code == 0
    assert read_swf(tmp_path / "h.swf").processors == 16


def test_learned_overcommit_is_compared_with_other_rules_on_recorded_usage(
    fofoca: Callable[..., Any], tmp_path: Path
) -> None:
    cluster = tmp_path / "c.toml"
    directory = tmp_path / "recorded"
    cluster.write_text(CLUSTER)
    directory.mkdir()
    (directory / "a").write_text("10\n20\n" * 10)
    where = ["sim", "run", "--cluster", str(cluster), "--usage", str(directory), "--days", "1"]
    table = fofoca(*where, "--overcommit", "auto").out.splitlines()
    assert table[0].split()[:3] == ["PERMITTED", "USABLE", "CPU"]
    assert [line.split()[0] for line in table[1:]] == [
        "auto:1",
        "1:1",
        "2:1",
        "4:1",
        "6:1",
        "5sigma:1",
        "p99:1",
        "5sigma+p99:1",
    ]
    report = json.loads(fofoca(*where, "--overcommit", "auto:1", "--json").out)
    assert report["ratios"] == {"cpu": "auto", "memory": 1.0}
    assert report["cpu_committed"] > 1
    assert fofoca(*where, "--overcommit", "p200").code == 2
    assert fofoca("sim", "run", "--cluster", str(cluster), "--usage", "mean=0.3").code == 2
