"""Simulate Fofoca clusters and replay workload traces in virtual time.

The names exported here are the public library interface. They are imported lazily, so a program pays only for the parts
that it uses. Invalid arguments and unreadable files raise `SimulationError`.

- `traces` reads workload traces, such as SWF files and Slurm's accounting. Start with `read_batch`.
- `replay` runs a workload against a single planner with a complete, current view of the cluster. Start with
  `replay_jobs`, `place` and `overcommit`.
- `results` computes metrics and writes HTML reports. Start with `summarise`.
- `planning` sizes clusters, sweeps parameters and forecasts the effect of changes. Start with `size` and `what_if`.
- `purchase` finds the cheapest nodes to add to a cluster. Start with `plan_purchase`.
- `agents` and `gossip` run the real state machines of `scheduler` and `cluster` on a simulated network.
- `faults` injects crashes, partitions and message loss, and checks the system's guarantees.

`kernel.py` provides the virtual clock and the seeded random streams, and `network.py` provides the simulated network.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sim.errors import BadTrace, BadValue, SimulationError
    from sim.planning.cluster import Cluster, NodeType, read_cluster, to_cluster
    from sim.planning.live_snapshot import Live, read_live, write_live
    from sim.planning.resample import resample_jobs, resample_visits
    from sim.planning.scenario import Scenario
    from sim.planning.sizing import size
    from sim.planning.sweep import grid, sweep
    from sim.planning.targets import parse_target
    from sim.planning.what_if import Addition, Changes, Comparison, Future, what_if
    from sim.purchase.offers import Offer, parse_offer
    from sim.purchase.planner import plan_purchase
    from sim.purchase.report import purchase_report
    from sim.purchase.request import PurchaseRequest, parse_wait_target
    from sim.purchase.result import PurchasePlan
    from sim.replay.jobs import Schedule, replay_jobs
    from sim.replay.nodes import Demand, NodeSpec
    from sim.replay.outages import Outage, by_rate, read_outages
    from sim.replay.overcommit import Ratios, overcommit
    from sim.replay.tasks import Landed, Visit, inflate, place, visit
    from sim.replay.usage import Model, Series, Step, read_series
    from sim.replay.workload import Job, Workload, lublin, services
    from sim.results.measures import Summary, outcomes, summarise, timeline, write_csv
    from sim.results.report import batch_report, overcommit_report, placement_report
    from sim.results.validation import validate
    from sim.traces.batch import read_batch
    from sim.traces.history import read_tasks
    from sim.traces.mapping_file import read_mapping
    from sim.traces.openb import read_nodes, read_pods, read_visits
    from sim.traces.swf import read_swf, write_swf

_HOMES = {
    "sim.planning.scenario": ("Scenario",),
    "sim.purchase.offers": ("Offer", "parse_offer"),
    "sim.purchase.planner": ("plan_purchase",),
    "sim.purchase.report": ("purchase_report",),
    "sim.purchase.request": ("PurchaseRequest", "parse_wait_target"),
    "sim.purchase.result": ("PurchasePlan",),
    "sim.results.validation": ("validate",),
    "sim.planning.cluster": ("Cluster", "NodeType", "read_cluster", "to_cluster"),
    "sim.errors": ("BadTrace", "BadValue", "SimulationError"),
    "sim.planning.live_snapshot": ("Live", "read_live", "write_live"),
    "sim.replay.nodes": ("Demand", "NodeSpec"),
    "sim.replay.outages": ("Outage", "by_rate", "read_outages"),
    "sim.replay.overcommit": ("Ratios", "overcommit"),
    "sim.replay.tasks": ("Landed", "Visit", "inflate", "place", "visit"),
    "sim.replay.jobs": ("Schedule", "replay_jobs"),
    "sim.results.report": ("batch_report", "overcommit_report", "placement_report"),
    "sim.planning.resample": ("resample_jobs", "resample_visits"),
    "sim.results.measures": ("Summary", "outcomes", "summarise", "timeline", "write_csv"),
    "sim.planning.sizing": ("size",),
    "sim.planning.sweep": ("grid", "sweep"),
    "sim.planning.targets": ("parse_target",),
    "sim.traces.batch": ("read_batch",),
    "sim.traces.history": ("read_tasks",),
    "sim.traces.mapping_file": ("read_mapping",),
    "sim.traces.openb": ("read_nodes", "read_pods", "read_visits"),
    "sim.traces.swf": ("read_swf", "write_swf"),
    "sim.replay.usage": ("Model", "Series", "Step", "read_series"),
    "sim.planning.what_if": ("Addition", "Changes", "Comparison", "Future", "what_if"),
    "sim.replay.workload": ("Job", "Workload", "lublin", "services"),
}
_HOME_OF = {name: module for module, names in _HOMES.items() for name in names}

__all__ = [
    "Addition", "BadTrace", "BadValue", "Changes", "Cluster", "Comparison", "Demand", "Future", "Job", "Landed",
    "Live", "Model", "NodeSpec", "NodeType", "Offer", "Outage", "PurchasePlan", "PurchaseRequest", "Ratios",
    "Scenario", "Schedule", "Series", "SimulationError", "Step", "Summary", "Visit", "Workload", "batch_report",
    "by_rate", "grid", "inflate", "lublin", "outcomes", "overcommit", "overcommit_report", "parse_offer",
    "parse_target", "parse_wait_target", "place", "placement_report", "plan_purchase", "purchase_report",
    "read_batch", "read_cluster", "read_live", "read_mapping", "read_nodes", "read_outages", "read_pods",
    "read_series", "read_swf", "read_tasks", "read_visits", "replay_jobs", "resample_jobs", "resample_visits",
    "services", "size", "summarise", "sweep", "timeline", "to_cluster", "validate", "visit", "what_if", "write_csv",
    "write_live", "write_swf",
]  # fmt: skip


def __getattr__(name: str) -> object:
    if name not in _HOME_OF:
        raise AttributeError(f"module 'sim' has no attribute {name!r}")
    return getattr(import_module(_HOME_OF[name]), name)
