"""`sim size` and `sim sweep` report the input that they ignore, and refuse to give a misleading answer."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

Fofoca = Callable[..., Any]
SIZE = ("sim", "size", "jobs.txt", "--target", "max_wait<1m", "--resamples", "0")
SWEEP = ("sim", "sweep", "jobs.txt", "--out", "out.jsonl")
STANDARD = ("--node-type", "std:cpu=16,memory=64G")
ON_NODES = ("--policy", "fofoca")


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write a cluster of three nodes, and a trace of twelve simultaneous one-node jobs with 4 cores and 48G each."""
    monkeypatch.chdir(tmp_path)
    rows = "".join(f"{job}|ana|100|600|20|cpu=4,mem=48G,node=1\n" for job in range(1, 13))
    Path("jobs.txt").write_text("JobIDRaw|User|Submit|ElapsedRaw|TimelimitRaw|AllocTRES\n" + rows)
    Path("c.toml").write_text('[[node]]\nname = "std"\ncount = 3\ncpu = 16\nmemory = "64G"\n')


def test_ignored_memory_is_reported(fofoca: Fofoca) -> None:
    pooled = fofoca(*SIZE, *STANDARD, "--policy", "easy", "--json")
    placed = fofoca(*SIZE, *STANDARD, "--json")
    assert [json.loads(result.out)["nodes"]["std"] for result in (pooled, placed)] == [3, 12]
    assert "ignores the jobs' memory" in pooled.err
    assert "ignores the jobs' memory" not in placed.err
    assert "ignores the jobs' memory" in fofoca(*SWEEP, "--policy", "easy", "--cluster", "c.toml").err
    assert "ignores the jobs' memory" in fofoca("sim", "run", "jobs.txt", "--processors", "64").err


def test_size_is_found_between_wait_and_utilisation_targets(fofoca: Fofoca) -> None:
    done = fofoca(*SIZE, "--node-type", "a:cpu=10,memory=1T", *ON_NODES, "--target", "utilisation>75%", "--json")
    assert json.loads(done.out)["nodes"] == {"a": 6}


def test_conflicting_targets_are_named_after_the_trials(fofoca: Fofoca) -> None:
    done = fofoca(*SIZE, *STANDARD, *ON_NODES, "--target", "utilisation>90%")
    assert done.code == 2
    assert "meets max_wait<1m is too large for utilisation>90%" in done.err
    assert "12 std" in done.out


@pytest.mark.parametrize("memory", ["16G", "64"])
def test_size_refuses_nodes_too_small_for_one_node_jobs(fofoca: Fofoca, memory: str) -> None:
    done = fofoca(*SIZE, *ON_NODES, "--node-type", f"tiny:cpu=8,memory={memory}")
    assert (done.code, done.out) == (2, "")
    assert "12 of 12 jobs need more cores, memory or GPUs per node" in done.err


def test_cheap_type_that_is_too_small_does_not_win(fofoca: Fofoca) -> None:
    types = ("--node-type", "tiny:cpu=8,memory=16G,price=1", "--node-type", "std:cpu=16,memory=64G,price=9")
    assert json.loads(fofoca(*SIZE, *ON_NODES, *types, "--json").out)["nodes"] == {"tiny": 0, "std": 12}


def test_one_node_jobs_run_with_failures_and_no_cluster(fofoca: Fofoca) -> None:
    Path("down.csv").write_text("node,down_s,up_s\nn1,10,20\n")
    done = fofoca("sim", "run", "jobs.txt", *ON_NODES, "--processors", "8", "--failures", "down.csv", "--json")
    assert json.loads(done.out)["jobs"] == 12


@pytest.mark.parametrize(
    ("node_type", "message"),
    [
        ("b:cpu=64,memory=256G,price=2", "--node-type std has no price"),
        ("std:cpu=64,memory=256G", "have the same name"),
        ("b:cores=16", "Unknown key 'cores'. Use cpu,"),
        ("b:cpu=16", "Specify memory, as in b:cpu=16,memory=64G."),
    ],
)
def test_invalid_node_type_is_explained(fofoca: Fofoca, node_type: str, message: str) -> None:
    done = fofoca(*SIZE, *STANDARD, "--node-type", node_type)
    assert done.code == 2
    assert message in done.err


def test_sweep_explains_that_nodes_takes_percentages(fofoca: Fofoca) -> None:
    done = fofoca(*SWEEP, *ON_NODES, "--cluster", "c.toml", "--nodes", "5")
    assert done.code == 2
    assert "5 means 5%" in done.err
    assert "5% of the 3 nodes in --cluster leaves no node" in done.err
    table = fofoca(*SWEEP, *ON_NODES, "--cluster", "c.toml", "--nodes", "100,167%").out
    assert [line.split()[-1] for line in table.splitlines()] == ["NODE_COUNT", "3", "5"]


def test_sweep_reports_ignored_options(fofoca: Fofoca) -> None:
    done = fofoca(*SWEEP, "--nodes", "50%", "--overcommit", "2")
    assert "--nodes is ignored without --cluster" in done.err
    assert "--overcommit is ignored without --cluster" in done.err
