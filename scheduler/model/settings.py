"""Cluster-wide settings: partitions, accounts, users, associations, QOS, licences, reservations and queue policy.

The settings form a last-writer-wins map (Shapiro et al. 2011) that is replicated to every node. Each entry is written
as a whole, with a version above any that the writer has seen, and the highest (version, author) wins a merge.
Concurrent changes to different entries all survive a network partition. Of concurrent changes to the same entry, the
later version wins. A removed entry remains as a tombstone for some time, so that an older copy cannot restore it.

This module defines only the values. scheduler/core/versioned_map.py merges them.
"""

import enum
from typing import get_args

import msgspec

from scheduler.model.job import Constraint

NAMES_MAX = 256
EVERYONE = "*"
TASKS = "tasks"
NODES = "nodes"
BILLING = "billing"
DEFAULT_QOS = "normal"
"""The QOS of jobs that have no other. It exists even without a setting."""
ACCOUNT_DEPTH_MAX = 10
RESOURCES_MAX = 32
TIER_MAX = 1_000
PREEMPTIONS_MAX = 1_000_000
LOST_GRACE_MAX_S = 86_400
CHANGES_MAX = 100
"""The number of settings that one transaction can change. etcd allows 128 operations."""


class Setting(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Base class of all cluster settings."""


class Partition(Setting, frozen=True, tag="partition"):
    """A group of nodes selected by labels, with limits and defaults for its jobs.

    The default partition applies to jobs that do not specify a partition. For services, containers and sites, a
    partition with `default_for_services` takes precedence over it.
    """

    constraints: tuple[Constraint, ...] = ()
    time_limit_max_s: float | None = None
    time_limit_default_s: float | None = None
    priority: int = 0
    users: tuple[str, ...] = ()
    accounts: tuple[str, ...] = ()
    open: bool = True
    default: bool = False
    tier: int = 0
    billing: dict[str, float] = msgspec.field(default_factory=dict)
    """The billing weights per core (`cpu`), GiB (`memory`) and unit of a custom resource."""
    default_for_services: bool = False
    sandbox: bool = False
    """Whether jobs on the host's file system get the sandbox, even on nodes that offer the login profile."""
    groups: tuple[str, ...] = ()
    """If set, a user must also be in one of these Unix groups."""
    denied_accounts: tuple[str, ...] = ()
    allowed_qos: tuple[str, ...] = ()
    denied_qos: tuple[str, ...] = ()
    qos: str = ""
    """A QOS whose limits apply to all jobs in the partition, except for its budgets."""
    job_resources_min: dict[str, float] = msgspec.field(default_factory=dict)
    job_resources_max: dict[str, float] = msgspec.field(default_factory=dict)
    memory_per_cpu_bytes: int = 0
    """The memory that `sbatch`, `salloc` and `srun` request by default."""
    memory_per_node_bytes: int = 0
    memory_per_cpu_bytes_max: int = 0
    """A job with more memory per core gets more cores."""
    memory_per_node_bytes_max: int = 0
    preemptible: bool = True
    """Whether jobs of a higher tier may preempt the jobs of this partition."""
    requeue: bool = True
    """Whether `sbatch` defaults to `--requeue`, or else to `--no-requeue`."""
    preempt_notice_s: float = 0.0
    """How long a preempted batch script continues after its steps have received SIGTERM, like Slurm's GraceTime."""
    propagate: str = ""
    """The default of `--propagate` for `sbatch`, `salloc` and `srun`."""
    mpi: str = ""
    """The default MPI type of the steps of Slurm jobs: pmix, pmi2 or none."""
    shards_per_gpu: int = 8
    """The number of Slurm's shards into which each GPU is divided."""
    gpu_idle_notice_s: float = 1800.0
    """How long a task's GPU is idle before its owner is notified. 0 means never."""
    gpu_idle_cancel_s: float = 0.0
    """How long the GPU may stay idle after that notice before a batch task is cancelled. 0 means forever."""
    share_gpus: bool = False
    """Whether parts share a GPU with the parts of other users, if their partitions also allow it."""


class Limited(Setting, frozen=True, kw_only=True):
    """Base class of the settings that limit jobs. None means no limit, and 0 allows nothing.

    Resource amounts are in cores (`cpu`), bytes (`memory`), billing units (`billing`) or units of a custom resource.
    """

    resources_max: dict[str, float] = msgspec.field(default_factory=dict)
    """The total resources of all running jobs, which can also include `nodes` and `tasks`."""
    running_jobs_max: int | None = None
    submitted_jobs_max: int | None = None
    """The number of unfinished jobs. Further submissions are rejected."""
    minutes_max: dict[str, float] = msgspec.field(default_factory=dict)
    """The budget of each resource, as its amount times minutes."""
    budget_decays: bool = True
    """Whether the spent part of the budget decays with the ranking's half-life."""
    usage_reset_unix_s: int = 0
    """The time before which usage does not count for budgets and fair share."""
    job_time_max_s: float | None = None
    job_resources_max: dict[str, float] = msgspec.field(default_factory=dict)
    """The resources of one job, which can also include `nodes`."""
    run_minutes_max: dict[str, float] = msgspec.field(default_factory=dict)
    """The total of each resource times the remaining time limits of the running jobs."""


class Group(Limited, frozen=True, kw_only=True):
    """Base class of the settings whose limits can also apply to each user separately."""

    user_running_jobs_max: int | None = None
    user_submitted_jobs_max: int | None = None


class Qos(Group, frozen=True, tag="qos"):
    """A quality of service: a priority and limits that jobs select by name, across accounts."""

    priority: int = 0
    user_resources_max: dict[str, float] = msgspec.field(default_factory=dict)
    """The total resources of each user's running jobs."""
    deny_on_limit: bool = False
    """Whether a job that exceeds a limit on its own is rejected at submission instead of waiting."""
    description: str = ""
    preempts: tuple[str, ...] = ()
    """The QOS whose jobs get a lower preemption tier than those of this one."""
    usage_factor: float = 1.0
    """The weight of its jobs' usage in budgets and fair share."""
    job_resources_min: dict[str, float] = msgspec.field(default_factory=dict)
    account_resources_max: dict[str, float] = msgspec.field(default_factory=dict)
    """The total resources of each account's running jobs."""
    account_running_jobs_max: int | None = None
    account_submitted_jobs_max: int | None = None
    preempt_notice_s: float = 0.0
    """It replaces the partition's `preempt_notice_s` if it is longer."""


class Association(Group, frozen=True, tag="association"):
    """The membership of a user in an account, named ACCOUNT:USER, with the user's share, QOS and limits there."""

    shares: int | None = None
    """None selects the shares of the user's own setting."""
    qos: tuple[str, ...] = ()
    default_qos: str = ""
    shares_parent: bool = False
    """Whether the user has the fair-share factor of the account, regardless of own usage."""
    partitions: tuple[str, ...] = ()
    """If set, the association applies only in these partitions."""


class Account(Group, frozen=True, tag="account"):
    """An account, with its users, its fair share and limits on the total of its jobs and those of its sub-accounts.

    An account without users and associations is open to everyone.
    """

    users: tuple[str, ...] = ()
    shares: int = 1
    parent: str = ""
    qos: tuple[str, ...] = ()
    """The QOS that jobs may use. If empty, the parent's list applies."""
    default_qos: str = ""
    description: str = ""
    organization: str = ""
    members_only: bool = False
    """Whether the account stays closed while it has no members."""
    coordinators: tuple[str, ...] = ()
    """The users who may manage the members of the account and of its sub-accounts."""
    shares_parent: bool = False


class User(Limited, frozen=True, tag="user"):
    """A user's default account, fair share and limits across all accounts.

    The user `*` applies to all other users.
    """

    account: str = ""
    shares: int = 1


class Licence(Setting, frozen=True, tag="licence"):
    """A licence, of which the whole cluster can use `count` units at a time."""

    count: int


class Reservation(Setting, frozen=True, tag="reservation"):
    """Nodes that are reserved for some users or accounts during a time window.

    Other jobs do not start on these nodes if they would run into the window.
    """

    nodes: tuple[str, ...]
    start_unix_s: float
    end_unix_s: float
    users: tuple[str, ...] = ()
    accounts: tuple[str, ...] = ()


class Ranking(Setting, frozen=True, tag="ranking"):
    """The weights of priority and fair share in a job's rank, in seconds of waiting time, and the half-life of past
    usage.
    """

    priority_s: float = 3600.0
    share_s: float = 86_400.0
    half_life_s: float = 7 * 86_400.0
    billing: dict[str, float] = msgspec.field(default_factory=dict)
    """The billing weights for partitions that have none."""


class PreemptMode(enum.StrEnum):
    """The action to take on tasks that block a higher-tier job."""

    OFF = "off"
    REQUEUE = "requeue"
    FREEZE = "freeze"


class Preemption(Setting, frozen=True, tag="preemption"):
    """The policy for preempting running tasks in favor of waiting jobs of a higher tier."""

    mode: PreemptMode = PreemptMode.OFF
    run_min_s: float = 60.0
    """The minimum run time before a task can be preempted."""
    patience_s: float = 10.0
    """No task is preempted for capacity that will become free within this time anyway.

    It should exceed the stop grace period of most tasks, so that a new leader waits for the tasks that its predecessor
    preempted.
    """
    times_max: int = 3
    """The maximum number of times that one task can be requeued. Freezing loses no work and has no limit."""
    grace_s: float = 0.0
    """The minimum time between the stop signal and SIGKILL for a preempted task."""
    freeze_timed: bool = False
    """Whether freeze mode also freezes tasks with a time limit, which stops counting meanwhile."""
    warn_signal: bool = False
    """Whether the notice of a preemption is the job's own warning signal (`--signal`), if it has one."""
    by_qos: bool = False
    """Whether a job preempts only the jobs whose QOS is in the `preempts` list of its own QOS."""


class Safety(Setting, frozen=True, tag="safety"):
    """The policy for removed hosts."""

    final_removal: bool = False
    """Whether a host that is removed from now on cannot rejoin by starting its agent."""


class Allowed(enum.StrEnum):
    """The users who may do something. UNLIMITED are those without a maximum time and without a budget."""

    EVERYONE = "everyone"
    UNLIMITED = "unlimited"
    OPERATORS = "operators"


class Policy(Setting, frozen=True, tag="policy"):
    """The bounds on what regular users may choose. For null, `strict` decides."""

    require_association: bool = False
    """Whether a user must be a member of an account, and accounts without members are closed."""
    services: Allowed | None = None
    service_users: tuple[str, ...] = ()
    """These users may run services regardless of `services`."""
    freeze: Allowed = Allowed.EVERYONE
    resize: Allowed = Allowed.EVERYONE
    bursting: bool = True
    """Whether a job may use more CPU and memory than it requests and is charged for."""
    stop_grace_max_s: float | None = None
    service_stop_grace_max_s: float | None = None
    python_image: str = ""
    """The image of Python jobs that specify none. It defaults to `python:{version}`, as in `python:3.15`."""
    python_index: str = ""
    """The URL of the package index from which `pip=` and `--pip` install."""
    nesting: Allowed | None = None
    """Who may use `--nesting`, which builds need. If unset, operators may, and work keeps what they have granted."""
    builder_image: str = ""
    """The image in which Dockerfiles are built. It needs Buildah and curl, and defaults to `buildah`."""
    user_images_bytes_max: int = 0
    """The total size of the images that one user may import or build."""
    batch_lost_grace_s: float = 0.0
    """How long batch tasks wait for an unreachable host, if that is longer than `scheduler.lost_grace_s`."""
    schedule_lost_grace_s: float = 600.0
    """How long a schedule skips its runs because an earlier one may still be running on a failed host."""
    rebalance_moves_per_hour: int = 0
    """How many service instances the cluster may move by itself in one hour. 0 disables automatic rebalancing."""
    reserve_usage: bool = False
    """Whether new tasks must fit beside the measured usage of a Compose service without memory keys."""
    strict: bool | None = None
    """Whether `services` and `stop_grace_max_s` have strict defaults. If unset, they have in a new cluster."""
    public_queue: bool = False
    """Whether users see the owners, sizes, nodes and times of other users' unfinished jobs."""


class Power(Setting, frozen=True, tag="power"):
    """The policy for switching empty hosts off, and on again when work needs them."""

    enabled: bool = False
    """Whether hosts sleep and wake automatically. Operators' requests do not depend on this."""
    idle_s: float = 600.0
    """How long a host must be empty before it sleeps."""
    spare: dict[str, float] = msgspec.field(default_factory=dict)
    """The free capacity that stays awake, in cores (`cpu`), bytes (`memory`), units of a custom resource, or empty
    hosts (`nodes`).
    """
    excluded_nodes: tuple[str, ...] = ()
    excluded_partitions: tuple[str, ...] = ()
    boot_timeout_s: float = 600.0
    stop_timeout_s: float = 60.0
    """How long a host may take to switch off. It is neither used nor woken during this time."""
    retry_s: float = 600.0
    """The pause after a failure to switch a host. It doubles with each further failure, up to eight times as long."""
    pack: bool = False
    """Whether automatic rebalancing also moves services to empty their hosts."""
    start_rate: int = 0
    """The maximum number of hosts that are switched on within one minute, for any reason. 0 is no limit."""
    keep_sessions: bool = False
    """Whether a host stays awake while regular users have processes on it outside of containers."""
    keep_leader: bool = True
    """Whether the queue leader's host stays awake. Otherwise, the next host becomes the leader when it sleeps."""


AnySetting = (
    Partition | Account | User | Licence | Reservation | Ranking | Preemption | Association | Qos | Safety | Policy
    | Power
)  # fmt: skip
KINDS: dict[str, type[Setting]] = {str(kind.__struct_config__.tag): kind for kind in get_args(AnySetting)}
NO_PREEMPTION = Preemption()
DEFAULT_RANKING = Ranking()
DEFAULT_POLICY = Policy()
DEFAULT_POWER = Power()
RESOURCE_FIELDS = (
    "resources_max", "minutes_max", "run_minutes_max", "job_resources_min", "job_resources_max", "user_resources_max",
    "account_resources_max", "billing", "spare",
)  # fmt: skip


class SettingEntry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The entry `KIND/NAME` of the settings map. An entry without a value is a tombstone."""

    name: str
    version: int
    author: int
    value: AnySetting | None
    forget_unix_s: float = 0.0
    """The time after which the entry can be discarded, or 0 for never."""


FIELD_VERSIONS: dict[tuple[type[Setting], str], int] = {
    (Partition, "gpu_idle_notice_s"): 11,
    (Partition, "gpu_idle_cancel_s"): 11,
    (Partition, "share_gpus"): 11,
    (Policy, "strict"): 11,
    (Partition, "shards_per_gpu"): 11,
    (Policy, "public_queue"): 11,
}
"""The cluster version that introduced each field that the previous release rejects, by kind of setting and field."""


def gated_fields(value: Setting) -> dict[str, int]:
    """Return the cluster version of each field in FIELD_VERSIONS that differs from its default."""
    versions = {}
    for field in msgspec.structs.fields(value):
        since = FIELD_VERSIONS.get((type(value), field.name))
        default = field.default_factory() if callable(field.default_factory) else field.default
        if since is not None and getattr(value, field.name) != default:
            versions[field.name] = since
    return versions
