"""The typical changes that `fofoca sim site` tries on a Slurm site, each with its question."""

from collections.abc import Iterator
from datetime import UTC, datetime
from math import inf
from typing import NamedTuple

import msgspec

from scheduler.model.settings import EVERYONE, Partition, Preemption, PreemptMode, User
from sim.planning.cluster import Cluster
from sim.planning.scenario import Scenario, Settings
from sim.replay.outages import Outage
from sim.traces.batch_trace import BatchTrace

MORE_TYPES_MAX = 3
"""The number of node types for which adding a node is tried. Types with the most processors come first."""
DAY_S = 86_400
TUESDAY = 1
BASELINE = "as it is"


class Alternative(NamedTuple):
    """A named scenario. `question` describes it in the report, and is "" for the unchanged site."""

    name: str
    question: str
    scenario: Scenario


def build_alternatives(source: BatchTrace, cluster: Cluster, settings: Settings) -> Iterator[Alternative]:
    """Yield the unchanged site, followed by the alternative scenarios."""
    baseline = Scenario(source, cluster, settings)
    yield Alternative(BASELINE, "", baseline)
    largest = sorted(cluster.types, key=lambda node_type: -node_type.cpu_milli * node_type.count)[:MORE_TYPES_MAX]
    for kind in largest:
        enlarged = kind.with_count(kind.count + 1)
        types = tuple(enlarged if node_type is kind else node_type for node_type in cluster.types)
        question = f"What if there were one more node like {kind.name}?"
        yield Alternative(f"1 more {kind.name}", question, baseline.with_size(Cluster(types)))
    yield from _outage_scenario(source, baseline)
    yield from _user_limit_scenario(source, baseline)
    yield from _preemption_scenario(baseline)
    question = "What if the first 20 jobs in the queue had reservations, instead of only the first?"
    yield Alternative("conservative", question, baseline._replace(queue_policy="conservative"))


def _outage_scenario(source: BatchTrace, baseline: Scenario) -> Iterator[Alternative]:
    """Yield a scenario in which a third of the nodes is down on the first Tuesday, or else on the second day."""
    begin_s = source.begin_unix_s
    first = int(begin_s // DAY_S)
    last = int((begin_s + source.workload.submit_s[-1]) // DAY_S)
    days = range(first + 1, last + 1) or range(first, first + 1)
    day = next((day for day in days if _weekday(day) == TUESDAY), days[0])
    down_s = max(0.0, day * DAY_S - begin_s)
    nodes = range(0, len(baseline.hosts), 3)
    outages = [Outage(node, down_s, (day + 1) * DAY_S - begin_s) for node in nodes]
    date = datetime.fromtimestamp(day * DAY_S, UTC)
    when = f"on {date:%A}, {date.day} {date:%B}" if begin_s else f"on day {day + 1}"
    question = f"What if a third of the nodes were down {when}?"
    yield Alternative("a third down", question, baseline._replace(outages=outages))


def _weekday(day: int) -> int:
    """Return the weekday (Monday is 0) of a day that is counted from the Unix epoch."""
    return (day + 3) % 7  # 1 January 1970 was a Thursday.


def _user_limit_scenario(source: BatchTrace, baseline: Scenario) -> Iterator[Alternative]:
    """Yield a scenario that limits each user to a quarter of the processors, or more if the largest job needs it."""
    largest = max(source.workload.needs)
    limit = max(baseline.processors // 4, largest + largest // 4 + 8)
    if limit >= baseline.processors:
        return
    limits = dict(baseline.settings)
    for name, value in {f"user/{EVERYONE}": User(), **limits}.items():
        if isinstance(value, User):
            cores = min(value.resources_max.get("cpu", inf), limit)
            limits[name] = msgspec.structs.replace(value, resources_max=value.resources_max | {"cpu": cores})
    question = f"What if each user were limited to {limit:,} processors at a time?"
    yield Alternative(f"{limit} a user", question, baseline._replace(settings=list(limits.items())))


def _preemption_scenario(baseline: Scenario) -> Iterator[Alternative]:
    """If the site has several partition tiers, yield a scenario that toggles preemption."""
    tiers = {value.tier: name.partition("/")[2] for name, value in baseline.settings if isinstance(value, Partition)}
    if len(tiers) < 2:
        return
    other_settings = [(name, value) for name, value in baseline.settings if not isinstance(value, Preemption)]
    if any(isinstance(value, Preemption) and value.mode is not PreemptMode.OFF for _, value in baseline.settings):
        yield Alternative(
            "no preemption", "What if preemption were disabled?", baseline._replace(settings=other_settings)
        )
        return
    question = f"What if jobs in partition {tiers[max(tiers)]} preempted jobs in lower tiers?"
    rule = ("preemption/default", Preemption(mode=PreemptMode.REQUEUE))
    yield Alternative("preemption", question, baseline._replace(settings=[*other_settings, rule]))
