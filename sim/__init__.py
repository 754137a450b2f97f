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

lazy from sim.errors import BadTrace, BadValue, SimulationError
lazy from sim.planning.cluster import Cluster, NodeType, read_cluster, to_cluster
lazy from sim.planning.live_snapshot import Live, read_live, write_live
lazy from sim.planning.resample import resample_jobs, resample_visits
lazy from sim.planning.scenario import Scenario
lazy from sim.planning.sizing import size
lazy from sim.planning.sweep import grid, sweep
lazy from sim.planning.targets import parse_target
lazy from sim.planning.what_if import Addition, Changes, Comparison, Future, what_if
lazy from sim.purchase.offers import Offer, parse_offer
lazy from sim.purchase.planner import plan_purchase
lazy from sim.purchase.report import purchase_report
lazy from sim.purchase.request import PurchaseRequest, parse_wait_target
lazy from sim.purchase.result import PurchasePlan
lazy from sim.replay.jobs import Schedule, replay_jobs
lazy from sim.replay.nodes import Demand, NodeSpec
lazy from sim.replay.outages import Outage, by_rate, read_outages
lazy from sim.replay.overcommit import Ratios, overcommit
lazy from sim.replay.tasks import Landed, Visit, inflate, place, visit
lazy from sim.replay.usage import Model, Series, Step, read_series
lazy from sim.replay.workload import Job, Workload, lublin, services
lazy from sim.results.measures import Summary, outcomes, summarise, timeline, write_csv
lazy from sim.results.report import batch_report, overcommit_report, placement_report
lazy from sim.results.validation import validate
lazy from sim.traces.batch import read_batch
lazy from sim.traces.history import read_tasks
lazy from sim.traces.mapping_file import read_mapping
lazy from sim.traces.openb import read_nodes, read_pods, read_visits
lazy from sim.traces.swf import read_swf, write_swf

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
