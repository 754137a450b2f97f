"""Test learned overcommit rules on the usage recordings of machines."""

import math
import random
from array import array
from pathlib import Path

import pytest

from sim.errors import BadTrace, BadValue
from sim.replay.nodes import Demand, NodeSpec
from sim.replay.overcommit import Ratios, fill, overcommit
from sim.replay.overcommit_rules import NodeLimits, UsageGossip, parse_amount
from sim.replay.recorded import Machine, Recordings
from sim.replay.tasks import Visit
from sim.replay.usage import TraceUsage
from sim.traces.history import read_tasks
from sim.traces.machines import read_machines

DAY = 288
NODE = NodeSpec("n1", 8000, 64 << 10)
HEADER = (
    "Timestamp [ms];\tCPU cores;\tCPU capacity provisioned [MHZ];\tCPU usage [MHZ];\tCPU usage [%];\t"
    "Memory capacity provisioned [KB];\tMemory usage [KB];\tDisk read throughput [KB/s]\n"
)


def recordings(count: int = 60, seed: int = 1) -> Recordings:
    """Return recordings of one-core machines that use a tenth of the core on average, with a daily peak."""
    rng = random.Random(seed)
    machines = []
    for _ in range(count):
        mean = 0.1 * rng.lognormvariate(0, 0.5)
        noon = [1 + 0.5 * math.sin(math.tau * step / DAY) for step in range(DAY)]
        cpu = array("f", [min(1.0, mean * factor * rng.expovariate(1)) for factor in noon])
        machines.append(Machine(Demand(1000, 4 << 10), cpu, array("f", [0.2] * DAY)))
    return Recordings(machines, seed)


def test_learned_overcommit_stays_within_risk_where_fixed_ratio_does_not() -> None:
    source = recordings()
    days = 2 * 86_400.0
    learned = fill([NODE], source, days, "best-fit", Ratios("auto", 10.0), source)
    fixed = fill([NODE], source, days, "best-fit", Ratios(8.0, 10.0), source)
    assert learned.cpu_committed > 2.5
    assert learned.cpu_over < 0.004
    assert fixed.cpu_over > 10 * max(0.001, learned.cpu_over)
    assert learned == fill([NODE], source, days, "best-fit", Ratios("auto", 10.0), source)


def test_nodes_gossip_usage_of_related_tasks_and_daily_history_like_agents() -> None:
    nodes = [NodeLimits(NODE, "auto", 1.0) for _ in range(3)]
    gossip = UsageGossip(nodes)
    for task in range(8):
        nodes[0].reserve(task, Demand(1000, 64), (1 + task % 2,))
    for step in range(1, DAY + 1):
        nodes[0].learn(step, {task: (900.0 if task % 2 else 20.0, 32.0) for task in range(8)})
        gossip.exchange(step)
    easy, hard = (nodes[1].agent.cpu.level("new", (name,), 1.0) for name in (1, 2))
    assert easy < 0.1 < 0.8 < hard
    for task in range(8):
        nodes[1].reserve(task, Demand(1000, 64), (1,))
    assert nodes[1].free().cpu_milli > 2000, "it begins with half a day of experience"


def test_related_tasks_are_identified_from_recordings_and_traces(tmp_path: Path) -> None:
    for name in ("a_example_org_uw_oneswarm", "b_example_org_nyu_d", "b_example_org_uw_oneswarm", "plain.txt"):
        (tmp_path / name).write_text("5\n")
    first, other, second, plain = (machine.relatives for machine in read_machines(tmp_path)[0])
    assert first == second != other != plain == ()
    row = "{},{},0,1,9,8,100,1048576,1,1,1\n"
    (tmp_path / "history.csv").write_text(
        "name,owner,submit_unix_s,start_unix_s,end_unix_s,run_s,cpu_milli,memory_bytes,cpu_used_s,memory_peak_bytes,ran\n"
        + row.format("web", "ana")
        + row.format("web", "bo")
        + row.format("web", "ana")
    )
    ana, bo, again = (visit.relatives for visit in read_tasks(tmp_path / "history.csv")[0])
    assert ana == again != bo


def test_memory_is_learned_from_peaks_and_growth_causes_evictions_or_kills() -> None:
    source = recordings()
    run = fill([NODE], source, 86_400.0, "best-fit", Ratios(100.0, "auto"), source)
    assert run.memory_committed > 1.5
    assert (run.oom_kills, run.evicted) == (0, 0)
    grown = [Machine(Demand(100, 4 << 10), array("f", [0.1] * 400), array("f", [0.2] * 200 + [0.9] * 200))]
    late = Recordings(grown)
    run = fill([NODE], late, 86_400.0, "best-fit", Ratios(100.0, "auto"), late)
    assert run.evicted + run.oom_kills > 0


@pytest.mark.parametrize("rule", ["5sigma", "p99", "5sigma+p99"])
def test_statistical_rules_count_new_tasks_by_request_and_old_tasks_by_usage(rule: str) -> None:
    commitments = NodeLimits(NODE, parse_amount(rule), 1.0)
    for task in range(8):
        commitments.reserve(task, Demand(1000, 1024))
    assert commitments.free() == (0, 56 << 10)
    for step in range(10):
        commitments.learn(step, dict.fromkeys(range(8), (100.0, 512.0)))
    assert commitments.free().cpu_milli == 7200
    commitments.release(0, Demand(1000, 1024))
    assert commitments.free().memory_mib == 57 << 10


def test_only_known_rule_names_are_accepted() -> None:
    assert parse_amount("2.5") == 2.5
    assert parse_amount(" AUTO ") == "auto"
    for text in ("often", "p101", "sigma", "5sigma+", "5sigma+2"):
        with pytest.raises(BadValue, match="5sigma or p99"):
            parse_amount(text)


def test_planetlab_and_bitbrains_directories_are_read_unmodified(tmp_path: Path) -> None:
    lab = tmp_path / "lab"
    bitbrains = tmp_path / "rnd"
    lab.mkdir()
    bitbrains.mkdir()
    (lab / "host_a").write_text("5\n120\n0\n")
    (lab / "host_b").write_text("7\nseven\n")
    (lab / ".hidden").write_text("x")
    rows = "1372629804;\t2;\t5851.9;\t87.7;\t1.5;\t8388608.0;\t4194304.0;\t160.8\n"
    (bitbrains / "1.csv").write_text(HEADER + rows + rows.replace("1.5", "50"))
    (bitbrains / "2.csv").write_text(HEADER + rows.replace("8388608.0", "0.0"))
    (machine,), findings = read_machines(lab)
    assert (machine.demand, [round(usage, 3) for usage in machine.cpu]) == (Demand(1000, 0), [0.05, 1.0, 0.0])
    assert "host_b" in findings.first[0][1]
    (machine,), findings = read_machines(bitbrains)
    assert machine.demand == Demand(2000, 8192)
    assert ([round(usage, 3) for usage in machine.cpu], list(machine.memory)) == ([0.015, 0.5], [0.5, 0.5])
    assert findings.left_out == {"no cores or no memory": 1}
    (tmp_path / "none").mkdir()
    with pytest.raises(BadTrace, match="no machine"):
        read_machines(tmp_path / "none")


def test_trace_can_provide_each_tasks_usage(tmp_path: Path) -> None:
    (tmp_path / "map.toml").write_text(
        'arrive = {column = "from", unit = "s"}\nleave = {column = "to", unit = "s"}\ncpu = {column = "c"}\n'
        'cpu_used = {column = "busy", unit = "of-request", scale = 0.01}\n'
        'memory = {column = "m", unit = "GiB"}\nmemory_used = {column = "top", unit = "MiB"}\n'
    )
    (tmp_path / "t.csv").write_text("from,to,c,m,busy,top\n0,100,2,1,25,512\n1,100,2,1,,\n")
    visits, _ = read_tasks(tmp_path / "t.csv", str(tmp_path / "map.toml"))
    assert [visit.used for visit in visits] == [(0.25, 0.5), (1.0, 1.0)]
    run = overcommit(
        [NODE],
        [*visits, Visit(99.0, 100.0, Demand(1, 1))],
        "best-fit",
        usage=TraceUsage([v.used for v in visits] + [(1.0, 1.0)]),
    )
    assert run.cpu_used == pytest.approx((0.5 + 2) / 8, abs=0.01)
