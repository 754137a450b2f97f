"""Replay a Slurm site's history through the agents' queue, both unchanged and with one change at a time.

This module defines the scenarios, phrases each as a question, and builds the report with the answers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from math import inf
from typing import NamedTuple

import msgspec

from scheduler.model.job import Operator
from scheduler.model.settings import EVERYONE, AnySetting, Partition, Preemption, PreemptMode, User
from scheduler.settings.job_policy import NODE
from sim.planning.cluster import Cluster, NodeType
from sim.planning.sweep import Parameters, sweep
from sim.replay.agents_queue import AgentsQueue, Rules
from sim.replay.job_shapes import Host
from sim.replay.jobs import AGENTS, Schedule, Watch, replay_jobs
from sim.replay.outages import Outage
from sim.results.report import batch_report
from sim.results.waits import Groups, describe_change, details_of, waits_table
from sim.traces.batch_trace import BatchTrace

MORE_TYPES_MAX = 3
"""The number of node types for which adding a node is tried. Types with the most processors come first."""
DAY_S = 86_400
TUESDAY = 1
BASELINE = "as it is"


Settings = Sequence[tuple[str, AnySetting]]


class Scenario(NamedTuple):
    """A scenario to simulate. `question` describes it in the report, and is "" for the unchanged site."""

    name: str
    question: str
    cluster: Cluster
    settings: Settings
    queue_policy: str = "easy"
    outages: Sequence[Outage] = ()


def build_scenarios(source: BatchTrace, cluster: Cluster, settings: Settings) -> Iterator[Scenario]:
    """Yield the unchanged site, followed by the alternative scenarios."""
    now = Scenario(BASELINE, "", cluster, settings)
    yield now
    largest = sorted(cluster.types, key=lambda each: -each.cpu_milli * each.count)[:MORE_TYPES_MAX]
    for kind in largest:
        types = tuple(each.with_count(each.count + 1) if each is kind else each for each in cluster.types)
        question = f"What if there were one more node like {kind.name}?"
        yield Scenario(f"1 more {kind.name}", question, Cluster(types), with_added_nodes(settings, Cluster(types)))
    yield from _outage_scenario(source, now)
    yield from _user_limit_scenario(source, now)
    yield from _preemption_scenario(now)
    question = "What if the first 20 jobs in the queue had reservations, instead of only the first?"
    yield now._replace(name="conservative", question=question, queue_policy="conservative")


def _outage_scenario(source: BatchTrace, now: Scenario) -> Iterator[Scenario]:
    """Yield a scenario in which a third of the nodes is down on the first Tuesday, or else on the second day."""
    begin_s = source.begin_unix_s
    first, last = int(begin_s // DAY_S), int((begin_s + source.workload.submit_s[-1]) // DAY_S)
    days = range(first + 1, last + 1) or range(first, first + 1)
    day = next((each for each in days if _weekday(each) == TUESDAY), days[0])
    down_s = max(0.0, day * DAY_S - begin_s)
    nodes = range(0, len(hosts_of(now.cluster, source)), 3)
    outages = [Outage(node, down_s, (day + 1) * DAY_S - begin_s) for node in nodes]
    date = datetime.fromtimestamp(day * DAY_S, UTC)
    when = f"on {date:%A}, {date.day} {date:%B}" if begin_s else f"on day {day + 1}"
    question = f"What if a third of the nodes were down {when}?"
    yield now._replace(name="a third down", question=question, outages=outages)


def _weekday(day: int) -> int:
    """Return the weekday (Monday is 0) of a day that is counted from the Unix epoch."""
    return (day + 3) % 7


def _user_limit_scenario(source: BatchTrace, now: Scenario) -> Iterator[Scenario]:
    """Yield a scenario that limits each user to a quarter of the processors, or more if the largest job needs it."""
    largest = max(source.workload.needs)
    limit = max(now.cluster.processors // 4, largest + largest // 4 + 8)
    if limit >= now.cluster.processors:
        return
    limits = dict(now.settings)
    for name, value in {f"user/{EVERYONE}": User(), **limits}.items():
        if isinstance(value, User):
            cores = min(value.cpu_milli_max or inf, limit * 1000)
            limits[name] = msgspec.structs.replace(value, cpu_milli_max=int(cores))
    question = f"What if each user were limited to {limit:,} processors at a time?"
    yield now._replace(name=f"{limit} a user", question=question, settings=list(limits.items()))


def _preemption_scenario(now: Scenario) -> Iterator[Scenario]:
    """If the site has several partition tiers, yield a scenario that toggles preemption."""
    tiers = {value.tier: name.partition("/")[2] for name, value in now.settings if isinstance(value, Partition)}
    if len(tiers) < 2:
        return
    others = [(name, value) for name, value in now.settings if not isinstance(value, Preemption)]
    if any(isinstance(value, Preemption) and value.mode is not PreemptMode.OFF for _, value in now.settings):
        yield now._replace(name="no preemption", question="What if preemption were disabled?", settings=others)
        return
    question = f"What if jobs in partition {tiers[max(tiers)]} preempted jobs in lower tiers?"
    rule = ("preemption/default", Preemption(mode=PreemptMode.REQUEUE))
    yield now._replace(name="preemption", question=question, settings=[*others, rule])


def with_added_nodes(settings: Settings, cluster: Cluster) -> Settings:
    """Return settings in which a partition that lists nodes of a type also includes the added nodes of that type."""
    for kind in cluster.types:
        if added := [each.name for each in kind.specs()[len(kind.names) :]]:
            settings = [(name, _with_nodes(each, kind, added)) for name, each in settings]
    return settings


def _with_nodes(setting: AnySetting, kind: NodeType, added: Sequence[str]) -> AnySetting:
    if not isinstance(setting, Partition):
        return setting
    constraints = tuple(
        msgspec.structs.replace(each, values=(*each.values, *added))
        if (each.label, each.operator) == (NODE, Operator.IN) and set(kind.names) & set(each.values)
        else each
        for each in setting.constraints
    )
    return msgspec.structs.replace(setting, constraints=constraints)


def hosts_of(cluster: Cluster | None, source: BatchTrace) -> list[Host]:
    """Return the cluster's hosts, or one host per processor if there is no cluster.

    Hosts have memory only if the trace records the memory of its jobs.
    """
    if cluster is None:
        return [Host(f"n{number}", 1) for number in range(1, source.processors + 1)]
    return [
        Host(
            spec.name,
            spec.cpu_milli // 1000,
            tuple(sorted(kind.labels.items())),
            max(1, spec.memory_mib) if source.knows_memory else 0,  # 0 would mean unknown, and thus unlimited.
            spec.gpus,
        )
        for kind in cluster.types
        for spec in kind.specs()
        if spec.cpu_milli >= 1000
    ]


def queue_of(source: BatchTrace, change: Scenario) -> AgentsQueue:
    rules = Rules(details_of(source), change.settings, change.queue_policy, source.begin_unix_s, change.outages)
    return AgentsQueue(hosts_of(change.cluster, source), rules)


def replay_site(source: BatchTrace, change: Scenario, watch: Watch | None = None) -> Schedule:
    queue = queue_of(source, change)
    schedule = replay_jobs(source.workload, change.cluster.processors, AGENTS, watch=watch, planner=queue)
    return schedule._replace(policy=change.name)


def replay_all(source: BatchTrace, changes: Sequence[Scenario]) -> Iterator[Schedule]:
    """Replay all scenarios in parallel and yield their schedules.

    The last scenario is the slowest, so it starts first.
    """

    def play(run: Parameters) -> dict[str, Schedule]:
        return {"schedule": replay_site(source, changes[run["change"]])}

    for _, played in sweep(({"change": index} for index in reversed(range(len(changes)))), play):
        yield played["schedule"]._replace(workload=source.workload)


def answers_of(changes: Sequence[Scenario], columns: Mapping[str, Groups]) -> list[tuple[str, str]]:
    """Return a (question, answer) pair for each alternative scenario."""
    return [
        (each.question, describe_change(columns[BASELINE], columns[each.name])) for each in changes if each.question
    ]


def site_report(
    name: str, source: BatchTrace, changes: Sequence[Scenario], schedules: Sequence[Schedule],
    columns: Mapping[str, Groups], notes: Sequence[str],
) -> str:  # fmt: skip
    """Return an HTML report that compares each scenario with the baseline cluster, including wait times."""
    waits = [waits_table(columns, columns[BASELINE])]
    return batch_report(
        schedules, name or source.workload.name, notes, waits, source.begin_unix_s, answers_of(changes, columns)
    )
