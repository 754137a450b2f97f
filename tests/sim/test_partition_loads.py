"""The load of a partition counts only the jobs that must run on its nodes."""

from math import inf

from scheduler.model.job import Constraint, Operator
from scheduler.model.settings import Partition
from sim.planning.cluster import Cluster, NodeType
from sim.planning.loads import CPU, Demand
from sim.planning.scenario import Scenario
from sim.replay.workload import DAY_S
from sim.traces.batch import read_batch

NODES = {"left": ("n1", "n2"), "right": ("n2", "n3", "n4"), "inner": ("n1",)}


def test_partition_gets_the_load_of_one_that_it_contains_but_not_of_one_that_it_overlaps(tmp_path):
    rows = ["JobIDRaw|User|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES"]
    for start_s in (1000, 1000 + int(DAY_S)):
        for partition, cores in {"left": 2, "right": 9, "inner": 1}.items():
            rows.append(f"{len(rows)}|ana|{partition}|{start_s}|{start_s}|{int(DAY_S)}|2000|cpu={cores}")
    (tmp_path / "dump").write_text("\n".join(rows))
    settings = [
        (f"partition/{name}", Partition(constraints=(Constraint("node", Operator.IN, nodes),)))
        for name, nodes in NODES.items()
    ]
    cluster = Cluster((NodeType("n", 10, "64G", count=4, names=("n1", "n2", "n3", "n4")),))
    scenario = Scenario(read_batch(tmp_path / "dump", 40), cluster, settings)
    loads = Demand(scenario, last_period_s=inf).loads(scenario, growth={})
    shares = {load.partition: load.share for load in loads if load.resource == CPU}
    assert shares == {"": 12 / 40, "left": 3 / 20, "right": 9 / 30, "inner": 1 / 10}
