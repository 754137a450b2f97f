"""Test the options, output and exit codes of `fofoca sim run`."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SMALL = Path(__file__).with_name("lublin-400.swf")
CONTRACT = {"jobs", "avg_bounded_slowdown", "mean_wait_s", "max_wait_s", "makespan_s", "utilisation", "p95_wait_s"}


def fofoca(*words: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "fofoca_cli", "sim", "run", *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)


def test_json_is_one_document_with_documented_fields() -> None:
    done = fofoca(SMALL, "--processors", 64, "--policy", "sjbf", "--json")
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert result.keys() >= CONTRACT
    assert (result["jobs"], result["policy"], result["complete"]) == (400, "sjbf", True)


def test_several_policies_are_shown_side_by_side() -> None:
    result = json.loads(fofoca(SMALL, "--policy", "easy", "--policy", "fcfs", "--json").stdout)
    assert [run["policy"] for run in result["runs"]] == ["easy", "fcfs"]
    assert all(run.keys() >= CONTRACT for run in result["runs"])
    table = fofoca(SMALL, "--policy", "easy", "--policy", "fcfs").stdout
    assert "avg_bounded_slowdown" in table
    assert "fcfs" in table.splitlines()[0]


def test_files_are_written_for_each_policy(tmp_path: Path) -> None:
    done = fofoca(
        SMALL, "--policy", "easy", "--policy", "fcfs",
        "--schedule", tmp_path / "out.swf", "--csv", tmp_path / "out.csv", "--report", tmp_path / "out.html",
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    names = {path.name for path in tmp_path.iterdir()}
    assert names == {"out-easy.swf", "out-fcfs.swf", "out-easy.csv", "out-fcfs.csv", "out.html"}
    assert len((tmp_path / "out-easy.csv").read_text().splitlines()) == 401


def test_schedule_file_has_same_waits_as_summary(tmp_path: Path) -> None:
    result = json.loads(fofoca(SMALL, "--schedule", tmp_path / "out.swf", "--json").stdout)
    rows = [row.split() for row in (tmp_path / "out.swf").read_text().splitlines() if not row.startswith(";")]
    assert all(len(row) == 18 for row in rows)
    assert sum(float(row[2]) for row in rows) / len(rows) == pytest.approx(result["mean_wait_s"])


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ((), "nothing to replay. Specify a TRACE"),
        (("nowhere.swf",), "nowhere.swf: no such file or directory"),
        ((SMALL, "--policy", "best"), "policy: best is not valid. Use one of fcfs, easy, sjbf, conservative, fofoca"),
        ((SMALL, "--processors", "0"), "--processors: 0 is not valid. The value must be at least 1"),
        ((SMALL, "--processors", "many"), "'many' is not a valid integer"),
        ((SMALL, "--filter", "weak"), "'weak' is not one of"),
        ((SMALL, "--schedule", "/nowhere/out.swf"), "--schedule: Cannot write /nowhere/out.swf"),
        ((__file__,), "no runnable job found"),
        ((__file__, "--strict"), "test_replay_command.py:1: "),
    ],
)
def test_bad_input_prints_one_line_and_exits_with_code_2(words: tuple[object, ...], why: str) -> None:
    done = fofoca(*words)
    assert done.returncode == 2
    assert done.stdout == ""
    assert why in done.stderr
    assert "Traceback" not in done.stderr
    assert len([row for row in done.stderr.splitlines() if row.startswith("fofoca: ")]) == 1


@pytest.fixture
def lists(tmp_path: Path) -> tuple[Path, Path]:
    nodes = tmp_path / "nodes.csv"
    pods = tmp_path / "pods.csv"
    rows = "".join(f"n{index},16000,65536,4,T4\n" for index in range(10))
    nodes.write_text("sn,cpu_milli,memory_mib,gpu,model\n" + rows)
    rows = "".join(f"p{index},1000,1024,1,{300 + index % 8 * 100},\n" for index in range(40))
    pods.write_text("name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\n" + rows)
    return nodes, pods


def test_node_replay_reports_allocated_fraction(lists: tuple[Path, Path], tmp_path: Path) -> None:
    page = tmp_path / "out.html"
    done = fofoca(
        "--nodes", lists[0], "--pods", lists[1], "--policy", "best-fit", "--policy", "spread", "--seeds", 2,
        "--json", "--report", page,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    best_fit, spread = json.loads(done.stdout)["runs"]
    assert 0.8 < best_fit["allocated_fraction"] <= 1
    assert best_fit["allocated_fraction"] == pytest.approx(sum(best_fit["seeds"].values()) / 2)
    assert spread["policy"] == "spread"
    assert "Final allocation per node" in page.read_text()
    assert "allocated_fraction" in fofoca("--nodes", lists[0], "--pods", lists[1]).stdout


def test_options_for_other_trace_kind_are_rejected(lists: tuple[Path, Path]) -> None:
    for words, expected_error in (
        (("--nodes", lists[0]), "There are no tasks to place. Add --pods"),
        (("--nodes", lists[0], "--usage", "nowhere"), "--usage: 'nowhere' is not a directory of machine recordings"),
        (("--overcommit", "auto", "--usage", "."), "--overcommit requires a node list. Add --cluster CLUSTER.toml"),
        (
            (SMALL, "--nodes", lists[0], "--pods", lists[1]),
            "--pods requires exactly one of --nodes and --cluster, and cannot be combined with TRACE",
        ),
        (("--nodes", lists[0], "--pods", lists[1], "--filter", "strong"), "--filter can only be used with TRACE"),
        ((SMALL, "--seed", 3), "--seed can only be used with --nodes and --pods, with --homes, or with --failures"),
        (
            ("--nodes", lists[0], "--pods", lists[1], "--policy", "easy"),
            "policy: easy is not valid. Use one of best-fit",
        ),
    ):
        done = fofoca(*words)
        assert (done.returncode, done.stdout) == (2, "")
        assert expected_error in done.stderr


def test_bad_lines_are_reported_and_rest_is_replayed(tmp_path: Path) -> None:
    trace = tmp_path / "damaged.swf"
    trace.write_text(SMALL.read_text() + "401 torn\n")
    done = fofoca(trace, "--json")
    result = json.loads(done.stdout)
    number = len(trace.read_text().splitlines())
    assert (result["jobs"], result["bad_lines"]) == (400, 1)
    assert result["first_bad_lines"] == [{"line": number, "why": "the line has 2 fields, but a job needs 18"}]


def test_progress_is_shown_on_terminal_and_interrupt_prints_partial_results(tmp_path: Path) -> None:
    """The trace is slow for conservative backfilling, because all jobs arrive at once and no two are alike."""
    trace = tmp_path / "long.swf"
    shapes = ((job, 500 + job * 7 % 9000, 1 + job % 60) for job in range(30_000))
    rows = (f"{job} 0 -1 {run} 1 -1 -1 {need} 20000 -1 1 1 -1 -1 -1 -1 -1 -1\n" for job, run, need in shapes)
    trace.write_text("; MaxProcs: 64\n" + "".join(rows))
    command = [sys.executable, "-m", "fofoca_cli", "sim", "run", str(trace), "--policy", "conservative", "--json"]
    terminal, side = os.openpty()
    running = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=side, text=True)
    try:
        shown = b""
        while b"ETA" not in shown:
            shown += os.read(terminal, 4096)
        running.send_signal(signal.SIGINT)
        out, _ = running.communicate(timeout=60)
    finally:
        running.kill()
        os.close(side)
        os.close(terminal)
    result = json.loads(out)
    assert b"of 30,000" in shown
    assert running.returncode == -signal.SIGINT  # A shell reports this as 130.
    assert not result["complete"]
    assert result["jobs"] + result["jobs_unfinished"] == 30_000


def test_replay_through_real_scheduler_matches_central_planner(tmp_path: Path) -> None:
    trace = tmp_path / "start.swf"
    trace.write_text("".join(SMALL.read_text().splitlines(keepends=True)[:150]))
    words = (trace, "--homes", "3", "--json")
    ours = json.loads(fofoca(*words).stdout)
    central = json.loads(fofoca(trace, "--json").stdout)
    assert central["mean_wait_s"] > 1000, "the jobs must compete for the cluster"
    assert (ours["jobs"], ours["jobs_unfinished"]) == (central["jobs"], 0)
    assert ours["mean_wait_s"] == pytest.approx(central["mean_wait_s"], rel=0.05, abs=5)
    assert json.loads(fofoca(*words).stdout) == ours
    assert fofoca(SMALL, "--homes", "3", "--policy", "sjbf").returncode == 2
    assert fofoca(SMALL, "--homes", "3", "--clairvoyant").returncode == 2
