"""Generate the plan of a fault simulation from a seed.

Each seed enables its own subset of features, which is known as swarm testing (Groce et al., ISSTA 2012). A simulation
in which everything fails at once would hide the bugs that appear only when some things work.
"""

import random
from dataclasses import fields, replace

import msgspec

from scheduler.model.config import SchedulerConfig
from scheduler.model.job import ArrayRange, Constraint, JobKind, JobSpec, OnLost, Operator
from scheduler.model.resources import MIB, Resources
from scheduler.model.settings import Reservation, User
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import After, Queueing, Unmet
from scheduler.model.task_range import ARRAY_TASKS_MIN, RANGES, RANGES_FOR_ALL
from scheduler.placement.requirements import FREEZE, LIMITS
from sim.faults.gpus import with_gpus
from sim.faults.layouts import with_layouts
from sim.faults.partition_lists import with_partition_list
from sim.faults.plan import (
    CAPACITIES,
    LICENCE,
    LOSSES,
    PARTITIONS,
    SHORT,
    UNIX_ZERO_S,
    VOLUME,
    ClientRequest,
    Fault,
    FaultKinds,
    Plan,
)
from sim.network import Link

SEPARATELY_DRAWN = (
    "preemption", "freezing", "lost_ledgers", "old_ledgers", "shared_numbers", "damaged_ledgers", "wrong_clocks",
    "absent_images", "namesakes", "schedules", "protected", "volumes", "ranges", "limits", "reservations",
    "partition_lists", "layouts", "gpus",
)  # fmt: skip
"""Features that are drawn from separate random streams, so that they do not alter the rest of an existing seed's
plan.
"""


def draw_plan(
    seed: int,
    nodes: int | None = None,
    homes: int | None = None,
    jobs: int | None = None,
    features: FaultKinds | None = None,
) -> Plan:
    """Generate a plan from a seed. Arguments that are given override the random choices."""
    rng = random.Random(f"world {seed}")
    # Always draw these values, so that passing the drawn values explicitly reproduces the same plan.
    drawn_nodes = rng.choice((1, 2, 3, 3, 4, 5, 5, 7))
    drawn_jobs = rng.choice((3, 10, 25))
    homes_share = rng.random()
    node_count = nodes or drawn_nodes
    names = tuple(f"n{number}" for number in range(1, node_count + 1))
    drawn = _basic_features(rng)
    tiers_rng = random.Random(f"preemption {seed}")
    preemption = tiers_rng.random() < 0.3
    freezing_rng = random.Random(f"freezing {seed}")
    drawn = replace(drawn, preemption=preemption, freezing=preemption and freezing_rng.random() < 0.5)
    ledgers_rng = random.Random(f"ledgers {seed}")
    if node_count > 1 and ledgers_rng.random() < 0.4:
        kinds = ("lost_ledgers", "old_ledgers", "shared_numbers")
        drawn = replace(drawn, **{kind: ledgers_rng.random() < 0.5 for kind in kinds})
    impairment_rng = random.Random(f"unfit {seed}")
    if impairment_rng.random() < 0.4:
        kinds = ("damaged_ledgers", "wrong_clocks", "absent_images")
        drawn = replace(drawn, **{kind: impairment_rng.random() < 0.5 for kind in kinds})
    duplicates_rng = random.Random(f"namesakes {seed}")
    drawn = replace(drawn, namesakes=node_count > 1 and duplicates_rng.random() < 0.2)
    drawn = replace(drawn, schedules=random.Random(f"schedules {seed}").random() < 0.4)
    etcd_rng = random.Random(f"protected {seed}")
    # Faults that affect a home's disk require its records to be on that disk and not in etcd.
    has_ledger_faults = drawn.lost_ledgers or drawn.old_ledgers or drawn.shared_numbers or drawn.damaged_ledgers
    allows_etcd = not (has_ledger_faults or drawn.namesakes or drawn.disk_losses)
    drawn = replace(drawn, protected=node_count > 1 and allows_etcd and etcd_rng.random() < 0.5)
    volumes_rng = random.Random(f"volumes {seed}")
    ranges_rng = random.Random(f"ranges {seed}")
    drawn = replace(drawn, volumes=volumes_rng.random() < 0.3, ranges=ranges_rng.random() < 0.25)
    features = features or _with_rules(random.Random(f"rules {seed}"), drawn)
    home_names = names[: homes or 1 + int(homes_share * node_count)]
    fault_phase_s = rng.choice((20.0, 40.0, 60.0))
    job_count = jobs or drawn_jobs
    plan = Plan(
        seed=seed,
        nodes=names,
        homes=home_names,
        features=features,
        config=_config(rng, features),
        link=_link(rng, features),
        capacities=tuple(rng.choice(CAPACITIES) if features.extras else CAPACITIES[0] for _ in names),
        labels=tuple(_node_labels(rng, freezing_rng, features) for _ in names),
        # Use long run times only with few jobs, because a single node may have to run all of them in sequence.
        run_mean_s=rng.choice((0.5, 3.0, 3.0, 20.0 if job_count <= 3 else 0.5)),
        fault_phase_s=fault_phase_s,
        recovery_max_s=3000.0,
        faults=_sorted_by_time(
            *_faults(rng, features, names, home_names, fault_phase_s),
            *_ledger_faults(ledgers_rng, features, names, fault_phase_s),
            *_impairment_faults(impairment_rng, features, names, fault_phase_s),
            *_duplicate_name_faults(duplicates_rng, features, names, fault_phase_s),
            *_lost_hosts(etcd_rng, features, names, fault_phase_s),
        ),
        requests=_with_volume(
            volumes_rng,
            features,
            _in_tiers(tiers_rng, features, _client_requests(rng, features, home_names, fault_phase_s, job_count)),
        ),
        slow=tuple(name for name in names if features.slow_nodes and rng.random() < 0.4),
    )
    plan = _with_layouts(_with_partition_lists(_with_ranges(ranges_rng, plan) if features.ranges else plan))
    return with_gpus(plan) if features.gpus else plan


def _with_layouts(plan: Plan) -> Plan:
    if not plan.features.layouts:
        return plan
    rng = random.Random(f"layouts {plan.seed}")
    requests = (replace(request, spec=request.spec and with_layouts(rng, request.spec)) for request in plan.requests)
    return replace(plan, requests=tuple(requests))


def _with_partition_lists(plan: Plan) -> Plan:
    if not plan.features.partition_lists:
        return plan
    rng = random.Random(f"partition lists {plan.seed}")
    requests = (replace(request, spec=with_partition_list(rng, request.spec)) for request in plan.requests)
    return replace(plan, requests=tuple(requests))


def _basic_features(rng: random.Random) -> FaultKinds:
    names = [field.name for field in fields(FaultKinds) if field.name not in SEPARATELY_DRAWN]
    return FaultKinds(**{name: rng.random() < 0.4 for name in names})


def _node_labels(rng: random.Random, freezing_rng: random.Random, features: FaultKinds) -> tuple[tuple[str, str], ...]:
    zone = rng.choice("ab")
    return (("zone", zone), *_freeze_labels(freezing_rng, features), *_volume_labels(features))


def _with_rules(rng: random.Random, features: FaultKinds) -> FaultKinds:
    return replace(
        features,
        limits=rng.random() < 0.25,
        reservations=rng.random() < 0.25,
        partition_lists=rng.random() < 0.25,
        layouts=rng.random() < 0.25,
        gpus=rng.random() < 0.25,
    )


def rule_settings(plan: Plan) -> dict[str, User | Reservation]:
    """Return the limits and the reservation of a plan. Every generated job fits within the limits on its own."""
    rng = random.Random(f"rule settings {plan.seed}")
    settings = dict[str, User | Reservation]()
    totals = User(resources_max={"tasks": 8}), User(resources_max={"cpu": 7.2})
    user = rng.choice((User(running_jobs_max=2), User(running_jobs_max=4), *totals))
    start_unix_s = UNIX_ZERO_S + rng.uniform(5.0, plan.fault_phase_s / 2)
    if plan.features.limits:
        settings["user/user"] = user
    if plan.features.reservations:
        nodes = tuple(sorted(rng.sample(plan.nodes, rng.randint(1, len(plan.nodes)))))
        end_unix_s = start_unix_s + rng.choice((2.0, 10.0))
        settings["reservation/maintenance"] = Reservation(nodes=nodes, start_unix_s=start_unix_s, end_unix_s=end_unix_s)
    return settings


def _with_ranges(rng: random.Random, plan: Plan) -> Plan:
    """Make a plan exercise task ranges, by converting some jobs to arrays of short tasks.

    The arrays are submitted just before a fault, and each gets a worker failure.
    """
    requests = list(plan.requests)
    faults = list(plan.faults)
    specs = ((index, request.spec) for index, request in enumerate(requests) if request.spec is not None)
    batch = [(index, spec) for index, spec in specs if spec.gang is None and spec.kind is JobKind.BATCH]
    for index, spec in rng.sample(batch, min(len(batch), 3)):
        step = rng.choice((1, 1, 3))
        throttle = rng.choice((0, 3)) if plan.features.throttles else 0
        array = ArrayRange(0, step * rng.choice((ARRAY_TASKS_MIN, 120)), step, throttle)
        if plan.faults:
            at_s = max(0.1, rng.choice(plan.faults).at_s - rng.random())
        else:
            at_s = requests[index].at_s
        array_spec = msgspec.structs.replace(spec, argv=SHORT, array=array, on_lost=OnLost.REQUEUE)
        shift_s = at_s - requests[index].at_s
        requests[index] = replace(requests[index], spec=array_spec, at_s=at_s)
        for position, request in enumerate(requests):
            if request.of == index:
                requests[position] = replace(request, at_s=request.at_s + shift_s)
        faults.append(Fault(at_s + rng.random(), "worker death", (rng.choice(plan.nodes),)))
    labels = tuple((*node_labels, (RANGES, RANGES_FOR_ALL)) for node_labels in plan.labels)
    return replace(plan, requests=tuple(requests), faults=_sorted_by_time(*faults), labels=labels)


def _freeze_labels(rng: random.Random, features: FaultKinds) -> tuple[tuple[str, str], ...]:
    """Return the label that advertises support for freezing. If freezing is enabled, most nodes have it."""
    if features.freezing and rng.random() < 0.8:
        return ((LIMITS, FREEZE),)
    return ()


def _volume_labels(features: FaultKinds) -> tuple[tuple[str, str], ...]:
    if not features.volumes:
        return ()
    return (("volumes", PERSONAL_VOLUMES_ROOT), ("volumes-writable", PERSONAL_VOLUMES_ROOT))


def _config(rng: random.Random, features: FaultKinds) -> SchedulerConfig:
    if features.in_order:
        queue_policy = "fcfs"
    elif features.conservative:
        queue_policy = "conservative"
    else:
        queue_policy = "easy"
    return SchedulerConfig(
        policy=rng.choice(("best-fit", "spread")),
        queue_policy=queue_policy,
        estimate_s=10.0,
        hold_ttl_s=3.0,
        handover_s=4.0,
        cpu_ratio_permille=rng.choice((1000, 1500)),
        lost_grace_s=rng.choice((1.0, 5.0)),
        left_grace_s=12.0,
        holding_interval_s=3.0,
        census_interval_s=7.0,
        retry_s=0.4,
        retry_max_s=4.0,
        restart_max_s=5.0,
        lease_s=rng.choice((2.0, 20.0)),
        write_lease_s=6.0,
        orphan_grace_s=10.0,
        window=2 if features.small_windows else 1000,
        order_batch=3 if features.small_windows else 1000,
        history_jobs=2 if features.short_history else 10_000,
    )


def _link(rng: random.Random, features: FaultKinds) -> Link:
    return Link(
        delay_min_s=0.0005,
        delay_max_s=0.3 if features.delays else 0.002,
        loss=rng.choice((0.02, 0.1, 0.3)) if features.loss else 0.0,
        duplicate=0.2 if features.duplicates else 0.0,
        reorder=0.3 if features.delays else 0.0,
        reorder_delay_s=1.0,
    )


def _faults(
    rng: random.Random, features: FaultKinds, names: tuple[str, ...], homes: tuple[str, ...], fault_phase_s: float
) -> tuple[Fault, ...]:
    kinds = _enabled_kinds(
        ("partition", features.partitions and len(names) > 1),
        ("cut", features.one_way_cuts and len(names) > 1),
        ("agent crash", features.agent_crashes),
        ("host crash", features.host_crashes),
        ("host loss", features.host_losses and len(names) > 1),
        ("disk loss", features.disk_losses and len(names) > len(homes)),
        ("leave", features.leaves),
        ("false alarm", features.false_alarms and len(names) > 1),
        ("cordon", features.cordons),
        ("drain", features.drains),
    )
    if not kinds:
        return ()
    faults = []
    for _ in range(rng.randint(1, 12)):
        kind = rng.choice(kinds)
        # Spare the homes: a home that loses its disk loses its jobs, which violates no guarantee.
        victims = names[len(homes) :] if kind == "disk loss" else names
        faults.append(_fault(rng, kind, victims, fault_phase_s))
    return tuple(faults)


def _ledger_faults(
    rng: random.Random, features: FaultKinds, names: tuple[str, ...], fault_phase_s: float
) -> tuple[Fault, ...]:
    """Generate faults that affect the ledgers and node numbers of homes."""
    kinds = _enabled_kinds(
        ("ledger loss", features.lost_ledgers),
        ("old ledger", features.old_ledgers),
        ("number clash", features.shared_numbers and len(names) > 1),
    )
    faults = []
    for _ in range(rng.randint(1, 4) if kinds else 0):
        kind = rng.choice(kinds)
        at_s = rng.uniform(2.0, fault_phase_s)
        lasts_s = rng.choice((0.2, 2.0, 8.0))
        nodes = tuple(rng.sample(names, 2 if kind == "number clash" else 1))
        faults.append(Fault(at_s, kind, nodes, lasts_s, steps=rng.choice((0, 1))))
    return tuple(faults)


def _impairment_faults(
    rng: random.Random, features: FaultKinds, names: tuple[str, ...], fault_phase_s: float
) -> tuple[Fault, ...]:
    """Generate faults that impair a node while its host and network keep working."""
    kinds = _enabled_kinds(
        ("ledger damage", features.damaged_ledgers),
        ("wrong clock", features.wrong_clocks),
        ("images away", features.absent_images),
    )
    if not kinds:
        return ()
    faults = []
    for _ in range(rng.randint(1, 5)):
        at_s = rng.uniform(1.0, fault_phase_s)
        kind = rng.choice(kinds)
        name = rng.choice(names)
        lasts_s = rng.choice((2.0, 8.0, 40.0))
        faults.append(Fault(at_s, kind, (name,), lasts_s, steps=rng.choice((0, 1))))
    return tuple(faults)


def _duplicate_name_faults(
    rng: random.Random, features: FaultKinds, names: tuple[str, ...], fault_phase_s: float
) -> tuple[Fault, ...]:
    """Generate faults in which a host is isolated and a new host takes its name."""
    if not features.namesakes or len(names) <= 1:
        return ()
    count = rng.randint(1, min(2, len(names) - 1))
    faults = []
    for name in rng.sample(names, count):
        at_s = rng.uniform(2.0, fault_phase_s)
        lasts_s = rng.choice((0.2, 4.0, 15.0))
        faults.append(Fault(at_s, "namesake", (name,), lasts_s, steps=rng.choice((0, 1))))
    return tuple(faults)


def _lost_hosts(
    rng: random.Random, features: FaultKinds, names: tuple[str, ...], fault_phase_s: float
) -> tuple[Fault, ...]:
    """Generate the faults that a highly available ledger must survive: hosts are lost or isolated while records
    migrate.
    """
    kinds = ("host loss", "host cut off", "host cut off", "record moves")
    faults = []
    for name in rng.sample(names, len(names) - 1):
        for _ in range(rng.randint(1, 3)):
            if features.protected:
                at_s = rng.uniform(1.0, fault_phase_s)
                kind = rng.choice(kinds)
                duration_s = rng.choice((0.2, 4.0, 15.0))
                faults.append(Fault(at_s, kind, (name,), duration_s))
    return tuple(faults)


def _enabled_kinds(*kinds: tuple[str, bool]) -> list[str]:
    return [kind for kind, is_enabled in kinds if is_enabled]


def _sorted_by_time(*faults: Fault) -> tuple[Fault, ...]:
    return tuple(sorted(faults, key=lambda fault: fault.at_s))


def _fault(rng: random.Random, kind: str, names: tuple[str, ...], fault_phase_s: float) -> Fault:
    at_s = rng.uniform(0.5, fault_phase_s)
    lasts_s = rng.choice((0.2, 2.0, 8.0, 20.0))
    if kind == "partition":
        size = rng.randint(1, len(names) - 1)
        return Fault(at_s, kind, tuple(sorted(rng.sample(names, size))), lasts_s)
    if kind in ("cut", "false alarm"):
        return Fault(at_s, kind, tuple(rng.sample(names, 2)), lasts_s)
    return Fault(at_s, kind, (rng.choice(names),), lasts_s, steps=rng.choice((0, 0, 1, 2, 3, 5, 8)))


def _client_requests(
    rng: random.Random, features: FaultKinds, homes: tuple[str, ...], fault_phase_s: float, jobs: int
) -> tuple[ClientRequest, ...]:
    requests: list[ClientRequest] = []
    for number in range(jobs):
        at_s = rng.uniform(0.1, fault_phase_s * rng.choice((0.2, 0.9)))
        spec = _spec(rng, features, number)
        earlier = [index for index, request in enumerate(requests) if request.spec is not None]
        if features.dependencies and earlier and rng.random() < 0.6:
            after = _after(rng, earlier)
        else:
            after = ()
        job_index = len(requests)
        requests.append(ClientRequest(at_s, rng.choice(homes), spec, after=after))
        if features.holds and rng.random() < 0.4:
            requests.append(ClientRequest(at_s + rng.choice((0.0, 0.5, 5.0)), "", of=job_index, act="hold"))
        if features.requeues and rng.random() < 0.4:
            requests.append(ClientRequest(at_s + rng.choice((0.5, 2.0, 10.0)), "", of=job_index, act="requeue"))
        if spec.kind is JobKind.SERVICE or (features.cancels and rng.random() < 0.3):
            if spec.kind is JobKind.SERVICE:
                cancel_at_s = fault_phase_s + 1
            else:
                cancel_at_s = at_s + rng.choice((0.05, 1.0, 10.0))
            requests.append(ClientRequest(cancel_at_s, "", of=job_index))
    return tuple(requests)


def _in_tiers(
    rng: random.Random, features: FaultKinds, requests: tuple[ClientRequest, ...]
) -> tuple[ClientRequest, ...]:
    """Move some jobs into partitions with higher preemption tiers, if the plan enables preemption."""
    if not features.preemption:
        return requests
    tiered_requests = []
    for request in requests:
        partition = rng.choice(("", "", *PARTITIONS))
        if request.spec is not None and partition:
            queueing = msgspec.structs.replace(request.spec.queueing, partition=partition)
            request = replace(request, spec=msgspec.structs.replace(request.spec, queueing=queueing))
        tiered_requests.append(request)
    return tuple(tiered_requests)


def _with_volume(
    rng: random.Random, features: FaultKinds, requests: tuple[ClientRequest, ...]
) -> tuple[ClientRequest, ...]:
    """Make some jobs mount a personal volume, if the plan enables volumes."""
    if not features.volumes:
        return requests
    changed = list(requests)
    for index, request in enumerate(requests):
        if request.spec is not None and request.spec.gang is None and rng.random() < 0.4:
            changed[index] = replace(request, spec=msgspec.structs.replace(request.spec, files=VOLUME))
    return tuple(changed)


def _after(rng: random.Random, earlier: list[int]) -> tuple[tuple[After, int], ...]:
    chosen = rng.sample(earlier, min(len(earlier), rng.choice((1, 1, 2))))
    kinds = [rng.choice(tuple(After)) for _ in chosen]
    if kinds.count(After.CORRESPONDING) > 1:
        kinds[0] = After.ANY
    return tuple(zip(kinds, chosen, strict=True))


def _spec(rng: random.Random, features: FaultKinds, number: int) -> JobSpec:
    array = None
    if features.arrays and rng.random() < 0.5:
        last = rng.choice((3, 10, 30))
        step = rng.choice((1, 1, 3))
        throttle = rng.choice((1, 4)) if features.throttles else 0
        array = ArrayRange(0, last, step, throttle)
    constraints: tuple[Constraint, ...] = ()
    if features.constraints and rng.random() < 0.4:
        constraints = (Constraint("zone", Operator.IN, (rng.choice("ab"),)),)
    kind = JobKind.SERVICE if features.services and rng.random() < 0.2 else JobKind.BATCH
    gang = None
    if features.gangs and array is None and kind is JobKind.BATCH and rng.random() < 0.4:
        gang = Gang(nodes=rng.choice((2, 2, 3, 4)), tasks_per_node=rng.choice((1, 1, 2)))
    return JobSpec(
        name=f"job{number % 3 if features.singletons else number}",
        argv=("true",),
        request=_request(rng, features),
        array=array,
        kind=kind,
        gang=gang,
        time_limit_s=rng.choice((1.0, 5.0, 20.0)) if features.time_limits and kind is JobKind.BATCH else None,
        priority=rng.choice((0, 0, 5)) if features.priorities else 0,
        attempts_max=rng.choice((1, 3, 20)),
        on_lost=OnLost.SINGLE if features.singles and not gang and rng.random() < 0.6 else rng.choice(LOSSES),
        stop_grace_s=rng.choice((0.0, 1.0)),
        constraints=constraints,
        queueing=_queueing(rng, features),
    )


def _queueing(rng: random.Random, features: FaultKinds) -> Queueing:
    hold = features.holds and rng.random() < 0.1
    licences = {}
    if features.licences and rng.random() < 0.4:
        licences[LICENCE] = rng.choice((1, 2))
    singleton = features.singletons and not features.dependencies and rng.random() < 0.3
    begin_unix_s = 0.0
    if features.begin_times and rng.random() < 0.3:
        begin_unix_s = UNIX_ZERO_S + rng.uniform(0, 30.0)
    return Queueing(unmet=Unmet.CANCEL, hold=hold, licences=licences, singleton=singleton, begin_unix_s=begin_unix_s)


def _request(rng: random.Random, features: FaultKinds) -> Resources:
    if features.impossible_jobs and rng.random() < 0.2:
        return Resources(100, 1 << 50)
    extra = (("gpu", rng.choice((1, 2))),) if features.extras and rng.random() < 0.3 else ()
    heavy = features.wide_load and rng.random() < 0.5
    cpu = rng.choice((500, 900)) if heavy else rng.choice((50, 100, 250))
    return Resources(cpu, rng.choice((32, 128, 700 if heavy else 256)) * MIB, extra)
