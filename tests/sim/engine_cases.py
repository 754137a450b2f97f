"""For each feature of `sim.replay.engines`, two small scenarios that differ only in that feature."""

from collections.abc import Iterator, Sequence
from math import inf
from typing import Any, NamedTuple

from msgspec.structs import replace

from scheduler.home.meters import INTERVAL_S
from scheduler.model.config import SchedulerConfig
from scheduler.model.job import Constraint, Operator
from scheduler.model.settings import KINDS, PreemptMode
from sim.planning.cluster import Cluster, NodeType
from sim.planning.scenario import Scenario
from sim.replay.outages import Outage
from sim.replay.workload import Details, Job, Workload
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace

NOON_UNIX_S = 20_000.5 * 86_400
GIB = 1 << 30
NODE = NodeType("n", cpu=4, memory="16G", gpus=2, model="a100")
ONE_NODE = Cluster((NODE,))
TWO_NODES = Cluster((NODE.with_count(2),))
ANA = Details("ana", "a", "p", memory_mib=2048, nodes=1, qos="q")
BEN = Details("ben", "b", "main", memory_mib=1024, nodes=1)
EVE = BEN._replace(user="eve", account="e")
NAMES = {"user": "user/ana", "account": "account/a", "association": "association/a:ana", "qos": "qos/q"}
Row = tuple[float, float, int, Details]
"""A job's submission time, run time, cores and details."""


class Case(NamedTuple):
    feature: str
    without: Scenario
    scenario: Scenario
    tolerance_s: float = 5.0


def changed(scenario: Scenario, name: str, **fields: Any) -> Scenario:
    settings = dict(scenario.settings)
    kind, _, _ = name.partition("/")
    settings[name] = replace(settings[name], **fields) if name in settings else KINDS[kind](**fields)
    return scenario._replace(settings=list(settings.items()))


def scenario_of(rows: Sequence[Row], cluster: Cluster = ONE_NODE) -> Scenario:
    work = Workload("case")
    for number, (submit_s, run_s, cores, details) in enumerate(rows):
        work.append(Job(number, submit_s, run_s, run_s, cores, number))
        work.details.append(details)
    source = BatchTrace(work, cluster.processors, Findings("case"), {}, NOON_UNIX_S)
    scenario = Scenario(source, cluster, drops_jobs=True)
    for name in ("partition/main", "partition/p", "account/e", "qos/q", "qos/other"):
        scenario = changed(scenario, name)
    for name in ("account/a", "account/b"):
        scenario = changed(scenario, name, qos=("normal", "q", "other"))
    return scenario


def pair(details: Details = ANA, cores: int = 2, cluster: Cluster = ONE_NODE) -> Scenario:
    """Return two jobs that can run together."""
    return scenario_of([(0, 3000, cores, details), (10, 3000, cores, details)], cluster)


def cases(without: Scenario, name: str, tolerance_s: float = 5.0, **fields: Any) -> Iterator[Case]:
    """Yield a case for each field of one setting."""
    kind, _, _ = name.partition("/")
    for field, value in fields.items():
        yield Case(f"{kind}.{field}", without, changed(without, name, **{field: value}), tolerance_s)


def _limits() -> Iterator[Case]:
    for kind, name in NAMES.items():
        yield from cases(pair(), name, resources_max={"cpu": 2}, running_jobs_max=1, submitted_jobs_max=1)
        yield from cases(pair(), name, job_time_max_s=60, job_resources_max={"cpu": 1})
        yield from cases(pair(), name, INTERVAL_S + 5, run_minutes_max={"cpu": 150})
        decaying = changed(pair(), "ranking/default", half_life_s=3000)
        yield from cases(decaying, name, INTERVAL_S + 5, minutes_max={"cpu": 130})
        yield from cases(changed(decaying, name, minutes_max={"cpu": 130}), name, budget_decays=False)
        if kind != "user":
            yield from cases(pair(), name, user_running_jobs_max=1, user_submitted_jobs_max=1)
        for amounts in ({"tasks": 1}, {"memory": 3 * GIB}):
            yield from cases(pair(), name, resources_max=amounts)
    yield from cases(pair(), "qos/q", user_resources_max={"cpu": 2}, account_resources_max={"cpu": 2})
    yield from cases(pair(), "qos/q", account_running_jobs_max=1, account_submitted_jobs_max=1)
    yield from cases(pair(), "qos/q", job_resources_min={"cpu": 3})
    licensed = changed(pair(ANA._replace(licences=(("cad", 1),))), "licence/cad", count=2)
    yield from cases(licensed, "licence/cad", count=1)


def _access() -> Iterator[Case]:
    yield from cases(pair(), "partition/p", users=("ben",), accounts=("b",), denied_accounts=("a",), open=False)
    yield from cases(pair(), "partition/p", allowed_qos=("other",), denied_qos=("q",), time_limit_max_s=60)
    yield from cases(pair(), "partition/p", job_resources_min={"cpu": 3}, job_resources_max={"cpu": 1})
    yield from cases(pair(), "partition/p", memory_per_cpu_bytes_max=GIB // 2, memory_per_node_bytes_max=GIB)
    first_node = (Constraint("node", Operator.IN, ("n-1",)),)
    yield from cases(pair(cores=4, cluster=TWO_NODES), "partition/p", constraints=first_node)
    yield from cases(pair(), "account/a", users=("ben",), members_only=True, qos=("other",))
    yield from cases(pair(), "association/a:ana", partitions=("main",), qos=("other",))
    yield from cases(pair(), "policy/default", require_association=True)
    yield from cases(changed(pair(), "account/b", running_jobs_max=1), "account/a", parent="b")


def _defaults() -> Iterator[Case]:
    without_qos = changed(pair(ANA._replace(qos="")), "qos/q", running_jobs_max=1)
    yield from cases(without_qos, "partition/p", qos="q")
    yield from cases(without_qos, "account/a", default_qos="q")
    yield from cases(without_qos, "association/a:ana", default_qos="q")
    without_account = changed(pair(ANA._replace(account="")), "account/a", running_jobs_max=1)
    yield from cases(without_account, "user/ana", account="a")
    without_partition = changed(pair(ANA._replace(partition="")), "partition/p", open=False)
    yield from cases(without_partition, "partition/p", default=True)


def _rivals(rival: Details, *, ana_s: float = 3000) -> Scenario:
    """Ana and then her rival use the node. While Eve does, both submit another job, and Ana is the first."""
    past = [(0, ana_s, 4, ANA), (10, 2000, 4, rival), (6000, 1000, 4, EVE)]
    return scenario_of([*past, (6010, 100, 4, ANA), (6020, 100, 4, rival)])


def _ranking() -> Iterator[Case]:
    accounts = _rivals(BEN)
    yield from cases(accounts, "partition/p", priority=100, tier=1, billing={"cpu": 0.1})
    yield from cases(accounts, "qos/q", priority=100, preempts=("normal",), usage_factor=0.1)
    yield from cases(accounts, "account/a", shares=10)
    yield from cases(changed(accounts, "account/e", shares=3), "account/a", shares_parent=True)
    yield from cases(accounts, "ranking/default", share_s=0.0)
    yield from cases(changed(accounts, "qos/q", priority=100), "ranking/default", priority_s=0.0)
    yield from cases(_rivals(BEN, ana_s=1500), "ranking/default", billing={"memory": 1.0})
    users = changed(_rivals(BEN._replace(account="a")), "account/a", users=("ana", "ben"))
    yield from cases(users, "user/ana", shares=10)
    yield from cases(users, "association/a:ana", shares=10)
    # A third user's large share makes both rivals exceed theirs.
    ana, ben, eve = (details._replace(account="a") for details in (ANA, BEN, EVE))
    rows = [(0, 3000, 4, ana), (10, 2000, 4, ben), (6000, 1000, 4, eve), (6010, 100, 4, ana), (6020, 100, 4, ben)]
    crowded = changed(changed(scenario_of(rows), "account/a", users=("ben", "eve")), "association/a:ana")
    yield from cases(changed(crowded, "user/eve", shares=3), "association/a:ana", shares_parent=True)
    next_day = [(0, 3000, 4, ANA), (50_000, 2000, 4, BEN), (50_010, 100, 4, ANA), (50_020, 100, 4, BEN)]
    yield from cases(scenario_of(next_day), "ranking/default", half_life_s=3600)


def _urgent(victim: Details = BEN) -> Scenario:
    return changed(scenario_of([(0, 20_000, 4, victim), (500, 9000, 4, ANA)]), "partition/p", tier=1)


def _interruptions() -> Iterator[Case]:
    yield from cases(_urgent(), "preemption/default", mode=PreemptMode.REQUEUE)
    brief_jobs = scenario_of([(0, 200, 4, BEN), (100, 100, 4, ANA)]).source
    freezing = changed(_urgent()._replace(source=brief_jobs), "preemption/default", mode=PreemptMode.FREEZE)
    yield from cases(freezing, "preemption/default", freeze_timed=True)
    requeuing = changed(_urgent(), "preemption/default", mode=PreemptMode.REQUEUE)
    yield from cases(requeuing, "preemption/default", run_min_s=600)
    brief = requeuing._replace(source=brief_jobs)
    yield from cases(brief, "preemption/default", patience_s=500, times_max=0, by_qos=True)
    yield from cases(brief, "partition/main", preemptible=False, requeue=False)
    yield Case("job.requeued", requeuing, requeuing._replace(source=_urgent(BEN._replace(requeued=True)).source))
    full = scenario_of([(0, 100, 4, ANA), (10, 3000, 4, ANA)], TWO_NODES)
    full = full._replace(cluster=Cluster((NODE, replace(NODE, name="large", cpu=6))))
    failing = full._replace(outages=[Outage(1, 500, inf)])
    yield from cases(failing, "policy/default", batch_lost_grace_s=600)
    window = {"start_unix_s": NOON_UNIX_S + 100, "end_unix_s": NOON_UNIX_S + 500}
    reserved = changed(pair(cores=4, cluster=TWO_NODES), "reservation/r", nodes=("n-1",), users=("root",), **window)
    yield from cases(reserved, "reservation/r", nodes=("n-1", "n-2"), end_unix_s=NOON_UNIX_S + 900)
    long_reserved = changed(reserved, "reservation/r", end_unix_s=NOON_UNIX_S + 9000)
    yield from cases(long_reserved, "reservation/r", start_unix_s=NOON_UNIX_S + 8000)


def _job_fields() -> Iterator[Case]:
    def case(without: Scenario, details: Details = ANA, cores: int = 2, **fields: Any) -> Case:
        (field,) = fields
        return Case(f"job.{field}", without, without._replace(source=pair(details._replace(**fields), cores).source))

    yield case(pair(), memory_mib=10_000)
    yield case(pair(), gpus=2)
    yield case(pair(), refusal="The rule refused it.")
    yield case(pair(), nodes=2)
    yield case(pair(cores=3, cluster=Cluster((replace(NODE, cpu=5),))), cores=3, cpu_milli=2500)
    with_gpu = ANA._replace(gpus=1)
    yield case(changed(pair(with_gpu), "user/ana", resources_max={"gpu/a100": 1}), with_gpu, gpu_model="a100")
    yield case(changed(pair(), "licence/cad", count=1), licences=(("cad", 1),))
    yield case(changed(pair(), "user/ben", running_jobs_max=1), user="ben")
    yield case(changed(pair(), "account/b", running_jobs_max=1), account="b")
    yield case(changed(pair(), "qos/other", running_jobs_max=1), qos="other")
    yield case(changed(pair(), "partition/main", open=False), partition="main")


def _nodes_and_configuration() -> Iterator[Case]:
    wide = ANA._replace(nodes=0)
    gangs = pair(wide, cores=8, cluster=TWO_NODES)._replace(settings=())
    unequal = Cluster((replace(NODE, speed=2.0), replace(NODE, name="fast", speed=4.0)))
    yield Case("node.speed", gangs, gangs._replace(cluster=unequal))
    yield Case("node.failures", gangs, gangs._replace(outages=[Outage(1, 500, 900)]))
    blocked = scenario_of([(0, 1000, 2, ANA), (10, 1000, 4, ANA), (20, 100, 1, ANA)])._replace(settings=())
    yield Case("scheduler.queue_policy", blocked, blocked._replace(queue_policy="fcfs"))
    rows = [(0, 1000, 3, ANA), (5, 1500, 3, ANA), (10, 9000, 4, ANA), (20, 1000, 4, ANA), (30, 5000, 1, ANA)]
    planned = scenario_of(rows, TWO_NODES)._replace(queue_policy="conservative")
    yield Case("scheduler.reservations_max", planned, planned._replace(config=SchedulerConfig(reservations_max=1)))
    no_gpus = Cluster((NodeType("n", cpu=4, memory="16G").with_count(2),))
    packed = scenario_of([(0, 1000, 1, ANA), (10, 1000, 1, ANA), (20, 1000, 1, ANA), (30, 100, 4, ANA)], no_gpus)
    yield Case("scheduler.policy", packed, packed._replace(config=SchedulerConfig(policy="spread")))
    tied = packed._replace(config=SchedulerConfig(near_equal_permille=1000))
    yield Case("scheduler.near_equal_permille", packed, tied)


CASES = [
    *_limits(),
    *_access(),
    *_defaults(),
    *_ranking(),
    *_interruptions(),
    *_job_fields(),
    *_nodes_and_configuration(),
]
