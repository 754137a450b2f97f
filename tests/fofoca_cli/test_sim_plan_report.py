"""The first screen of `fofoca sim plan` explains its options, and names what prevents the targets."""

from pathlib import Path

import pytest

import sim
from sim.purchase.options import neighbours

BEGIN = 1_793_000_000
HOUR = 3600
CONF = """\
NodeName=c[1-4] CPUs=8 RealMemory=32768
NodeName=g[1-2] CPUs=8 RealMemory=32768 Gres=gpu:1
PartitionName=cpu Nodes=c[1-4] Default=YES
PartitionName=gpu Nodes=g[1-2]
"""
CPU = ("--node-type", "cpu:cpu=8,memory=32G,price=1")
GPU = ("--node-type", "gpu:cpu=8,memory=32G,gpus=1,price=5")
TARGET = ("--target", "p95_wait<10m")


def write_bursts(*bursts):
    """Write three days of one-hour jobs. A burst is (user, partition, jobs, jobs that ran at once)."""
    rows = ["JobID|User|Account|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES\n"]
    for submit in range(BEGIN, BEGIN + 72 * HOUR, 24 * HOUR):
        for user, partition, jobs, at_once in bursts:
            resources = "cpu=2,gres/gpu=1" if partition == "gpu" else "cpu=8"
            for job in range(jobs):
                start = submit + job // at_once * HOUR
                rows.append(f"{len(rows)}|{user}|{user}-lab|{partition}|{submit}|{start}|{HOUR}|65|{resources}\n")
    Path("dump").write_text("".join(rows))


@pytest.fixture
def report(fofoca, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("slurm.conf").write_text(CONF)
    write_bursts(("ana", "cpu", 8, 4), ("bo", "gpu", 4, 2))
    return lambda *words: " ".join(fofoca("sim", "plan", "dump", "--slurm-conf", "slurm.conf", *words).out.split())


def test_safer_option_is_the_sufficient_purchase_if_the_budget_is_too_small(report):
    text = report(*CPU, *GPU, *TARGET, "--budget", "9")
    assert "safer (over budget) 4 cpu nodes and 2 gpu nodes 14 0% 0 s" in text
    assert "in proportion to the demand. That misses the targets." in text
    assert "shortage" not in text


@pytest.mark.parametrize(
    ("words", "row"),
    [
        (("gpu:p95_wait<10m", "--budget", "4"), "safer (over budget) 2 gpu nodes"),
        (("gpu:p95_wait<70m",), "safer 1 gpu node"),
    ],
)
def test_safer_option_serves_the_tightest_target(report, words, row):
    assert row in report(*CPU, *GPU, "--target", "cpu:p95_wait<5h", "--target", *words)


@pytest.mark.parametrize("budget", [(), ("--budget", "3")])
@pytest.mark.parametrize(("offer", "shortage"), [(CPU, "gpu wait for GPUs"), (GPU, "cpu wait for cores")])
def test_shortage_that_no_offer_removes_is_named(report, offer, shortage, budget):
    text = report(*offer, *TARGET, *budget).partition("Appendix")[0]
    assert f"Jobs in partition {shortage}" in text
    assert "safer" not in text


def test_shortage_in_a_single_period_is_named(report):
    rows = ["JobID|User|Account|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES\n"]
    for submit in range(BEGIN, BEGIN + 21 * 24 * HOUR, 3 * HOUR):
        rows.append(f"{len(rows)}|ana|lab|cpu|{submit}|{submit}|{HOUR}|65|cpu=8\n")
        if submit > BEGIN + 24 * HOUR:
            rows.append(f"{len(rows)}|bo|lab|gpu|{submit}|{submit}|{HOUR}|65|cpu=2,gres/gpu=1\n")
    for job in range(8):
        rows.append(f"{len(rows)}|bo|lab|gpu|{BEGIN}|{BEGIN + job // 2 * HOUR}|{HOUR}|65|cpu=2,gres/gpu=1\n")
    Path("dump").write_text("".join(rows))
    text = report(*CPU, *TARGET).partition("Appendix")[0]
    assert "but not in enough periods" in text
    assert "Jobs in partition gpu wait for GPUs" in text
    assert "limits or downtime" not in text


@pytest.mark.parametrize("options", [(), ("--budget", "3"), ("--model", "plain")])
def test_jobs_that_need_the_retired_nodes_end_the_search(report, options):
    text = report(*CPU, *TARGET, "--retire", "g[1-2]", *options)
    assert "12 of the 36 jobs need the retired nodes" in text
    assert "needs 1 GPU" in text


@pytest.mark.parametrize(
    ("target", "cautions"), [("p95_wait<10", True), ("p95_wait<10s", False), ("p95_wait<900", False)]
)
def test_small_target_without_a_unit_has_a_caution(report, target, cautions):
    assert ("has no unit" in report(*CPU, *GPU, "--target", target)) == cautions


def test_decisive_hidden_limit_is_named_and_is_no_shortage(report):
    write_bursts(("ana", "cpu", 8, 2))
    text = report(*CPU, *TARGET)
    assert "user ana never ran more than 2 jobs" in text
    assert "Other users" not in text
    assert "100%: not explained" in text
    assert "too few free cores" not in text


def test_each_hidden_limit_is_counted_once(report):
    write_bursts(("ana", "cpu", 4, 1), ("bo", "cpu", 4, 1))
    text = report(*CPU, *TARGET)
    assert "with such a limit: 1." in text


def test_unreadable_lines_cause_a_caution_on_the_first_screen(report):
    assert "unreadable" not in report(*CPU, *GPU, *TARGET)
    with Path("dump").open("a") as dump:
        dump.write("99|ana|ana-lab|cpu\n")
    first_screen = report(*CPU, *GPU, *TARGET).partition("Appendix")[0]
    assert "Caution: this result omits 1 unreadable line of the history" in first_screen


def test_options_of_a_small_mixed_purchase_differ_by_its_smallest_node():
    offers = [sim.parse_offer("big:cpu=64,memory=256G,price=3"), sim.parse_offer(CPU[1])]
    assert neighbours((1, 1), offers, cores=100) == ((1, 0), (1, 2))
