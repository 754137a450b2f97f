"""Checks of placement policies, affinity and topology. Their workload submits one job at a time."""

from collections import Counter

from tests.simulation.checks.model import REACTION_S, START_S, Job, Snapshot
from tests.simulation.checks.registry import Evidence, check_of, verdict


def _nodes_running(state: Snapshot, selector: str) -> set[str]:
    return {run.host for run in state.running if selector == f"name:{state.model.jobs[run.job].spec.name}"}


def _preferred_nodes(state: Snapshot, job: Job) -> set[str]:
    rules = job.spec.placement
    nodes = {node for node in state.free if state.fits(job, node)}
    for selector in rules.near:
        nodes &= _nodes_running(state, selector)
    for selector in rules.apart:
        nodes -= _nodes_running(state, selector)
    for selector in rules.prefer_near:
        nodes = nodes & _nodes_running(state, selector) or nodes
    for selector in rules.prefer_apart:
        nodes = nodes - _nodes_running(state, selector) or nodes
    return nodes


@check_of("placement")
def affinity_rules_select_the_node(evidence: Evidence):
    for run in evidence.model.runs:
        job = evidence.model.jobs[run.job]
        state = evidence.model.before(run.started_unix_s)[-1]
        nodes = _preferred_nodes(state, job)
        yield verdict(run.host in nodes, run.started_unix_s, f"{run.name} starts on {run.host}, not on one of {nodes}")
    for job in evidence.model.jobs.values():
        unix_s = job.submitted_unix_s
        if not job.spec.gang and all(
            _preferred_nodes(Snapshot(evidence.model, at_s), job) for at_s in (unix_s, unix_s + START_S)
        ):
            yield verdict(job.starts_between(unix_s, unix_s + REACTION_S), unix_s, f"{job} fits, but does not start")


def _free_fraction(state: Snapshot, node: str, policy: str) -> float:
    capacities = state.model.capacity
    left = state.free[node]
    fractions = []
    for dimension in ("cpu", "memory"):
        largest = max(capacity.get(dimension) for capacity in capacities.values())
        fractions.append(left.get(dimension) / (capacities[node].get(dimension) if policy == "spread" else largest))
    return sum(fractions) / len(fractions)


@check_of("placement")
def placement_policy_selects_the_node(evidence: Evidence):
    policy = evidence.plan.config["scheduler.policy"]
    for job, run in evidence.model.calm_starts():
        state = evidence.model.before(run.started_unix_s)[-1]
        free = {node: _free_fraction(state, node, policy) for node in _preferred_nodes(state, job)}
        if len(job.tasks) == 1 and len(free) > 1 and run.host in free:
            best = max(free.values()) if policy == "spread" else min(free.values())
            text = f"{policy} puts {run.name} on {run.host}, but the free fractions are {free}"
            yield verdict(abs(free[run.host] - best) < 0.05, run.started_unix_s, text)


@check_of("placement")
def arrays_spread_evenly(evidence: Evidence):
    model = evidence.model
    for job in model.jobs.values():
        if label := job.spec.placement.spread or job.spec.placement.prefer_spread:
            counts = Counter({labels[label]: 0 for labels in model.labels.values()})
            counts.update(model.labels[run.host][label] for run in job.runs)
            is_even = max(counts.values()) - min(counts.values()) <= 1
            yield verdict(is_even, job.submitted_unix_s, f"{job} is spread over {label} as {dict(counts)}")


@check_of("placement")
def gangs_use_few_domains(evidence: Evidence):
    model = evidence.model
    for job in model.jobs.values():
        gang = job.spec.gang
        if gang is None or gang.including:
            continue
        if not job.runs:
            yield job.submitted_unix_s, f"{job} never starts"
            continue
        label = gang.within or gang.prefer_within or "switch"
        unix_s = job.runs[0].started_unix_s
        state = model.before(unix_s)[-1]
        free = Counter(model.labels[node][label] for node in state.free if state.fits(job, node))
        is_mandatory = gang.within and unix_s < job.submitted_unix_s + (gang.within_wait_s or unix_s)
        used = {model.labels[run.host][label] for run in job.runs}
        if is_mandatory or max(free.values()) >= gang.nodes:
            yield verdict(len(used) == 1, unix_s, f"{job} runs in {sorted(used)} instead of one {label}")


@check_of("placement", "backfill", "preemption", "contention", "limits")
def gangs_start_as_a_unit(evidence: Evidence):
    for job, run in evidence.model.calm_starts():
        if job.spec.gang:
            nodes = {other.host for other in job.runs if abs(other.started_unix_s - run.started_unix_s) < 2 * START_S}
            yield verdict(len(nodes) == job.node_count, run.started_unix_s, f"{job} starts only on {sorted(nodes)}")
