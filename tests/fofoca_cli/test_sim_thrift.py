"""`--share-gpus` and `--smaller-requests` as changes of the `sim` commands."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

Fofoca = Callable[..., Any]
COMPARE = "sim", "compare", "dump", "slurm.conf", "--runs", "2"


@pytest.fixture(autouse=True)
def _site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every five hours, two users submit two small jobs of an hour each for the only GPU."""
    monkeypatch.chdir(tmp_path)
    rows = ["JobIDRaw|User|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES|TotalCPU|TRESUsageInTot"]
    for job in range(24):
        submit_s = 1_767_225_600 + job // 4 * 18_000
        times = f"{submit_s}|{submit_s + job % 4 * 3600}|3600"
        rows.append(f"{job + 1}|u{job % 2}|gpu|{times}|120|cpu=4,node=1,gres/gpu=1|01:00:00|")
        rows.append(f"{job + 1}.batch|||{times}||cpu=4|01:00:00|gres/gpumem=4G,gres/gpuutil=20")
    Path("dump").write_text("\n".join(rows))
    Path("slurm.conf").write_text("NodeName=g1 CPUs=16 Gres=gpu:1\nPartitionName=gpu Nodes=g1 Default=YES\n")


@pytest.mark.parametrize(
    ("value", "wait_s"), [("all,memory=40G", 0), ("own,memory=40G", 1800), ("all,memory=40G,margin=300%", 1800)]
)
def test_sharing_shortens_the_waits(fofoca: Fofoca, value: str, wait_s: float) -> None:
    document = json.loads(fofoca(*COMPARE, "--share-gpus", value, "--json").out)
    assert document["figures"]["mean_wait_s"]["after"] == pytest.approx(wait_s, abs=200)
    assert "pessimistic replay" in document["headline"]


def test_recorded_shards_wait_longer_with_more_jobs(fofoca: Fofoca) -> None:
    Path("dump").write_text(Path("dump").read_text().replace("gres/gpu=1", "gres/shard=5"))
    Path("slurm.conf").write_text(Path("slurm.conf").read_text().replace("gpu:1", "gpu:1,shard:8"))
    document = json.loads(fofoca(*COMPARE, "--growth", "20%", "--json").out)
    change = document["figures"]["mean_wait_s"]
    assert change["after"] > change["before"] == pytest.approx(5400, abs=200)


def test_smaller_requests_allocate_fewer_cores(fofoca: Fofoca) -> None:
    change = json.loads(fofoca(*COMPARE, "--smaller-requests", "20%", "--json").out)["figures"]["utilisation"]
    assert change["after"] == pytest.approx(change["before"] / 2, rel=0.02)


@pytest.mark.parametrize(
    ("option", "value", "error"),
    [
        ("--share-gpus", "own", "give the size of the cluster's GPUs"),
        ("--share-gpus", "yes", "is not valid"),
        ("--share-gpus", "own,size=80G", "is not valid"),
        ("--share-gpus", "own,memory=80", "is not valid"),
        ("--share-gpus", "own,load=0%", "is not valid"),
        ("--share-gpus", "own,margin=-5%", "is not valid"),
        ("--smaller-requests", "-5%", "at least 0%"),
        ("--smaller-requests", "400%", "has no effect"),
    ],
)
def test_invalid_or_useless_change_is_refused(fofoca: Fofoca, option: str, value: str, error: str) -> None:
    done = fofoca(*COMPARE, option, value)
    assert done.code
    assert error in done.err
