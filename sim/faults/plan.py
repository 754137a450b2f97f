"""The plan of a fault simulation: its nodes, faults and client requests.

A plan is plain data, so it can be printed, shrunk and replayed. `drawn_plan.py` generates one from a seed.
"""

from dataclasses import dataclass, field, fields

from scheduler.model.config import SchedulerConfig
from scheduler.model.gpus import Gpu
from scheduler.model.job import JobSpec, OnLost
from scheduler.model.resources import MIB, Resources
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, Files, Volume
from scheduler.model.spec.queueing import After
from sim.network import Link

LICENCE = "tool"
LICENCES = 3
PARTITIONS = {"high": 10, "higher": 20}
"""The partitions and their tiers in simulations with preemption."""
PREEMPTED_MAX = 2
VOLUME = Files(volumes=(Volume(PERSONAL_VOLUMES_ROOT, "/data", "data"),))
"""The mount of the single user volume in simulations with volumes."""
SHORT = ("short",)
SHORT_RUN_S = 0.03
"""The command of arrays that run in ranges, and the mean run time of most of their tasks."""
CLOCK_OFF_S = 3600.0
LOSSES = (OnLost.REQUEUE, OnLost.REQUEUE, OnLost.FAIL)
UNIX_ZERO_S = 1_800_000_000.0
"""The time on a correct wall clock at the start of a simulation."""
CAPACITIES = (Resources(1000, 1024 * MIB), Resources(2000, 1024 * MIB), Resources(1000, 2048 * MIB, (("gpu", 2),)))


@dataclass(frozen=True, slots=True)
class FaultKinds:
    """The faults and workload features that are enabled in a simulation. Each is drawn separately."""

    loss: bool = False
    duplicates: bool = False
    delays: bool = False
    partitions: bool = False
    one_way_cuts: bool = False
    agent_crashes: bool = False
    host_crashes: bool = False
    host_losses: bool = False
    disk_losses: bool = False
    leaves: bool = False
    slow_nodes: bool = False
    false_alarms: bool = False
    failing_starts: bool = False
    failing_exits: bool = False
    cancels: bool = False
    cordons: bool = False
    arrays: bool = False
    throttles: bool = False
    priorities: bool = False
    services: bool = False
    impossible_jobs: bool = False
    constraints: bool = False
    extras: bool = False
    wide_load: bool = False
    short_history: bool = False
    dependencies: bool = False
    holds: bool = False
    begin_times: bool = False
    singles: bool = False
    requeues: bool = False
    drains: bool = False
    licences: bool = False
    singletons: bool = False
    small_windows: bool = False
    clock_skew: bool = False
    gangs: bool = False
    time_limits: bool = False
    in_order: bool = False
    conservative: bool = False
    preemption: bool = False
    freezing: bool = False
    lost_ledgers: bool = False
    old_ledgers: bool = False
    shared_numbers: bool = False
    damaged_ledgers: bool = False
    wrong_clocks: bool = False
    absent_images: bool = False
    namesakes: bool = False
    schedules: bool = False
    protected: bool = False
    volumes: bool = False
    ranges: bool = False
    limits: bool = False
    reservations: bool = False
    partition_lists: bool = False
    layouts: bool = False
    gpus: bool = False

    def names(self) -> list[str]:
        return [field.name for field in fields(self) if getattr(self, field.name)]


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that affects some nodes at a virtual time for a given duration.

    For a crash, `steps` is the number of further agent steps after which it occurs. A step is a commit or a single
    action. For "old ledger" and "namesake", a nonzero `steps` copies the whole data directory. For "wrong clock", it
    sets the clock ahead instead of behind. For the fault of a GPU, it is the position of that GPU.
    """

    at_s: float
    kind: str
    nodes: tuple[str, ...]
    lasts_s: float = 0.0
    steps: int = 0


@dataclass(frozen=True, slots=True)
class ClientRequest:
    """A client's request to a home: either a job submission (`spec`) or an action on an earlier request's job."""

    at_s: float
    home: str
    spec: JobSpec | None = None
    of: int | None = None
    """The index of the request that submitted the job to act on."""
    act: str = "cancel"
    """"cancel", "requeue" or "hold". A held job is released later."""
    after: tuple[tuple[After, int], ...] = ()
    """The job's dependencies, as (kind, index of an earlier request)."""
    owner: str = "user"


@dataclass(frozen=True)
class Plan:
    seed: int
    nodes: tuple[str, ...]
    homes: tuple[str, ...]
    features: FaultKinds
    config: SchedulerConfig
    link: Link
    capacities: tuple[Resources, ...]
    labels: tuple[tuple[tuple[str, str], ...], ...]
    run_mean_s: float
    fault_phase_s: float
    recovery_max_s: float
    faults: tuple[Fault, ...] = ()
    requests: tuple[ClientRequest, ...] = ()
    slow: tuple[str, ...] = field(default=())
    gossip: bool = False
    gpus: dict[str, tuple[Gpu, ...]] = field(default_factory=dict)
    """The GPUs of each node that lists them. `capacities` counts them."""
