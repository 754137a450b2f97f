"""The configuration of one node's scheduler, with the meaning, trade-off and default of each setting.

Constraints between settings are checked on construction, so the scheduler never runs with an invalid combination.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources

PLACEMENT_POLICIES = ("best-fit", "spread", "balance", "dot-product", "cosine", "norm", "residue")
"""The names of the placement policies that `placement/score.py` implements."""
POLICY_PATTERN = "|".join((*PLACEMENT_POLICIES, r"\w+(\.\w+)*:\w+"))
POLICY_CHOICES = f"one of {', '.join(PLACEMENT_POLICIES)}, or MODULE:FUNCTION"
QUICK_RETRY_S = 0.05
"""The initial retry timeout of messages that the queue's progress depends on: pending jobs, placement directives and
freed capacity. For a node that responds more slowly, the timeout grows up to `retry_s`.
"""
SETTLE_S = 1.0
"""The maximum time that a new queue leader waits for the homes to send their pending jobs."""
CONTENDED_S = 2.0
"""How long a home leaves placement to the leader after a refusal.

A refusal shows that other homes are placing tasks faster than gossip reports it.
"""
SITE_LINGER_S = 5.0
"""The minimum time that a site's replaced container keeps running, so that requests in flight can finish."""
SITE_USE_REPEAT_S = 30.0
"""The interval at which gateways repeat their reports of open connections.

The actual gap can be up to twice as long.
"""
RESULT_RETENTION_S = 7 * 86_400.0
"""How long a node stores a result that the home has not acknowledged. An agent restart resets this period."""


@dataclass(frozen=True, slots=True)
class SchedulerConfig:
    """Scheduler settings: those that operators configure (node/config/sections.py), and timings that simulations
    of large clusters also adjust.

    The constructor raises InvalidSpec with the name of the invalid field.
    """

    policy: str = "best-fit"
    """The placement policy. "best-fit" packs tasks onto few nodes, and "spread" picks the emptiest node.

    See docs/operations/scheduling-policy.md for the others.
    """
    near_equal_permille: int = 5
    """Nodes whose scores differ by less than this count as tied, and the job's seed picks one.

    A higher value avoids placement conflicts, and a lower value packs more tightly.
    """
    cpu_ratio_permille: int = 1000
    """The CPU that this node may commit, in thousandths of its allocatable CPU."""
    memory_ratio_permille: int = 1000
    """The memory that this node may commit, in thousandths of its allocatable memory.

    Values above 1000 risk OOM kills.
    """
    protect_evicted: bool = False
    """Whether memory is overcommitted only within the headroom while an evicted batch task runs again."""
    gpu_reserve_cpu_milli: int = 0
    """The CPU that jobs without GPUs should leave on this node for each free GPU."""
    gpu_reserve_memory_bytes: int = 0
    """The memory that jobs without GPUs should leave on this node for each free GPU."""
    learn_cpu: bool = False
    """Whether to learn the CPU overcommit ratio from task usage instead of using `cpu_ratio_permille`."""
    learn_memory: bool = False
    """Whether to learn the memory overcommit ratio from task usage. The estimate is more conservative than for CPU."""
    overcommit_risk: float = 0.001
    """The acceptable fraction of time in which CPU demand exceeds capacity. A higher value permits more overcommit."""
    cpu_ratio_permille_max: int = 16_000
    """The upper bound of the learned CPU ratio."""
    memory_ratio_permille_max: int = 1000
    """The upper bound of the learned memory ratio when neither limits nor swap could absorb excess demand."""
    learning_step_s: float = 300.0
    """The interval over which task usage is aggregated for one learning step. 288 steps count as one day."""
    report_interval_s: float = 10.0
    """The maximum interval between two gossiped reports.

    A lower value gives fresher data at the cost of more traffic.
    """
    reports_per_second: float = 32.0
    """The cluster-wide rate limit of gossiped reports, not counting urgent ones.

    A higher value gives fresher data in large clusters, but adds load to every node.
    """
    retry_s: float = 1.0
    """The initial timeout before an unacknowledged message is resent. It should be far above the round-trip time."""
    retry_max_s: float = 30.0
    """The upper bound of the retry timeout, which doubles with each retry."""
    window: int = 1000
    """The maximum number of unacknowledged entries of one kind per peer."""
    lost_grace_s: float = 30.0
    """How long to wait before rescheduling the tasks of a node that has failed, or has not been seen since this node
    started. A lower value recovers faster, and a higher value runs fewer tasks twice.
    """
    left_grace_s: float = 600.0
    """Like `lost_grace_s`, but for a node that left gracefully and whose agent may return soon."""
    orphan_grace_s: float = 86_400.0
    """How long a task keeps running after its home lost its ledger, in case the ledger is recovered."""
    holding_interval_s: float = 10.0
    """The interval at which a node reports its allocations to their homes.

    It bounds how long an outdated attempt runs.
    """
    census_interval_s: float = 60.0
    """The interval at which a home verifies that nodes still have the allocations that it has on record."""
    follow_interval_s: float = 5.0
    """The interval at which a home polls another home for a dependency's status.

    Changes are also pushed immediately.
    """
    settings_interval_s: float = 10.0
    """The interval at which settings are resent to a node whose copy differs. Changes are also pushed immediately."""
    usage_interval_s: float = 30.0
    """The interval at which homes report usage to the leader. It bounds the staleness of fair shares."""
    lease_s: float = 60.0
    """How long a `single` job runs without contact with its home.

    A lower value restarts it elsewhere sooner, and a higher value tolerates longer network partitions.
    """
    write_lease_s: float = 30.0
    """How long a task that writes lasting files runs without the votes of other hosts. All nodes must use one value."""
    containers_max: int = 1_000
    """The maximum number of containers on this node, as limited by its address pool."""
    sites_max: int = 10_000
    """The maximum number of sites that this node controls, including sleeping sites."""
    sites_per_owner_max: int = 1000
    """The maximum number of sites per user."""
    sites_up_per_owner_max: int = 1000
    """The maximum number of sites per user that this node keeps running at the same time."""
    site_drain_s: float = 600.0
    """The maximum time that a site's replaced container keeps running while it still has open requests."""
    queue_policy: str = "easy"
    """The queue policy.

    - "fcfs": The first job that does not fit blocks all jobs behind it.
    - "easy": The first job that waits for each node gets a reservation. Later jobs may start if they do not delay it
      (backfill).
    - "conservative": The first `reservations_max` jobs also get a reservation.
    """
    estimate_s: float = 3600.0
    """The run time assumed for a job without a time limit.

    A lower value backfills more such jobs, but they delay the reserved job if they run longer.
    """
    reservations_max: int = 20
    """The maximum number of reservations under the conservative queue policy.

    It bounds the duration of a scheduling pass.
    """
    gather_s: float = 0.12
    """How long the leader delays placement until all nodes of a finishing gang have reported.

    The delay is four times as long if a majority has reported by then.
    """
    hold_ttl_s: float = 10.0
    """The time after which a capacity hold on a node expires. The leader renews holds at a third of this interval."""
    reserve_s: float = 1.0
    """How long a node reserves capacity for a gang member while the home collects the other reservations."""
    go_timeout_s: float = 2.0
    """The time after which a placement directive without any effect is abandoned and its capacity is offered again."""
    order_batch: int = 1000
    """The maximum number of tasks that the leader places in one scheduling pass. It bounds the duration of the pass."""
    leader_publish_s: float = 1.0
    """The minimum interval between two gossip updates of the queue length."""
    restart_s: float = 1.0
    """The initial backoff before a service is restarted or a failed setup is retried."""
    restart_max_s: float = 300.0
    """The upper bound of the restart backoff, which doubles with each retry."""
    handover_s: float = 300.0
    """The maximum time that a service keeps running on a draining node while its replacement starts.

    With 0, the service is stopped first.
    """
    history_jobs: int = 10_000
    """The number of finished jobs in the ledger above which the oldest ones leave it."""
    has_archive: bool = False
    """Whether jobs leave the ledger only once they are archived. The simulators have no archive and discard them."""
    jobs_max: int = 1_000_000
    """The maximum number of unfinished jobs at this home. Further submissions are refused."""
    jobs_bytes_max: int = 1 << 30
    """The maximum total size of the unfinished jobs in this home's ledger."""
    scripts_bytes_max: int = 1 << 30
    """The maximum total size of the large scripts of this home's jobs. Further submissions are refused."""
    is_failover_agent: bool = False
    """Whether this agent runs on another host, in place of a failed home node."""
    score_function: Callable[..., float] | None = None
    """The function of a `module:function` policy. The name alone loads no code, and places tasks as "best-fit" does."""

    @property
    def gpu_reserve(self) -> Resources | None:
        if not (self.gpu_reserve_cpu_milli or self.gpu_reserve_memory_bytes):
            return None
        return Resources(self.gpu_reserve_cpu_milli, self.gpu_reserve_memory_bytes)

    def __post_init__(self) -> None:
        if self.queue_policy not in ("fcfs", "easy", "conservative"):
            raise InvalidSpec("queue_policy", self.queue_policy, "Use fcfs, easy or conservative.")
        _require_at_least("go_timeout_s", self.go_timeout_s, "reserve_s", self.reserve_s)
        check_placement_policy(self.policy)
        _require_at_least("retry_max_s", self.retry_max_s, "retry_s", self.retry_s)
        _require_at_least("left_grace_s", self.left_grace_s, "lost_grace_s", self.lost_grace_s)
        _require_at_least("restart_max_s", self.restart_max_s, "restart_s", self.restart_s)


def check_placement_policy(policy: str) -> None:
    """Raise InvalidSpec unless `policy` is a built-in name or has the form `module:function`."""
    if not re.fullmatch(POLICY_PATTERN, policy, re.ASCII):
        raise InvalidSpec("policy", policy, f"Use {POLICY_CHOICES}.")


def _require_at_least(name: str, value: float, bound_name: str, bound: float) -> None:
    if value < bound:
        raise InvalidSpec(name, value, f"The value must be at least {bound_name}, which is {bound}.")


GANG_RESERVE_FACTOR_MAX = 8
"""The maximum factor by which a home extends gang reservations when nodes respond slowly."""


def expected_run_s(spec: JobSpec, config: SchedulerConfig) -> float:
    """Return a task's expected run time: its time limit, else the configured estimate. A service runs forever."""
    if spec.kind is JobKind.SERVICE:
        return inf
    if spec.time_limit_s is not None:
        return spec.time_limit_s
    return config.estimate_s
