"""The settings of one node's scheduling machine: each with meaning, trade-off and default.

Relations between settings are checked at construction, so a machine never runs with a combination that can't work.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobKind, JobSpec

PLACEMENT_POLICIES = ("best-fit", "spread", "balance", "dot-product", "cosine", "norm", "residue")
"""What `placement/score.py` has a policy for."""
QUICK_RETRY_S = 0.05
"""First wait for an answer about what the queue moves by: waiting jobs, orders, room that came free. For a node that
takes longer to answer it grows, up to retry_s."""
SETTLE_S = 1.0
"""A new leader waits at most this long for the homes' waiting jobs."""
CONTENDED_S = 2.0
"""After a refusal a home leaves placing to the leader for this long: others place faster than gossip tells."""
SITE_LINGER_S = 5.0
"""A container runs on this long after another took its place, at least: requests under way may end."""
SITE_USE_REPEAT_S = 30.0
"""Doors tell of their open connections again after this long, or twice that at most."""
RESULT_RETENTION_S = 7 * 86_400.0
"""A result its home does not take is forgotten after this; a restart counts anew."""


@dataclass(frozen=True, slots=True)
class SchedulerConfig:
    """What operators set (node/base/config/sections.py), and paces that simulations of large clusters set, too.

    Construction raises InvalidSpec, naming the field.
    """

    policy: str = "best-fit"
    """Best-fit packs tasks on few nodes; spread gives each the emptiest one; scheduling.md has more."""
    near_equal_permille: int = 5
    """Scores closer than this are drawn among by the job's seed: more avoids clashes, less packs tighter."""
    cpu_ratio_permille: int = 1000
    """Permitted commitment of this node's CPU, per 1000 allocatable."""
    memory_ratio_permille: int = 1000
    """Permitted commitment of this node's memory, per 1000 allocatable; above 1000 risks OOM kills."""
    learn_cpu: bool = False
    """Permit as much CPU as its tasks' use allows, and not by cpu_ratio_permille."""
    learn_memory: bool = False
    """The same for memory, more carefully."""
    overcommit_risk: float = 0.001
    """Accepted share of time in which more CPU is wanted than there is; more permits more."""
    cpu_ratio_permille_max: int = 16_000
    """The most CPU that is permitted by what is learnt."""
    memory_ratio_permille_max: int = 1000
    """The most memory that is permitted by what is learnt where neither limits nor swap could catch it."""
    learning_step_s: float = 300.0
    """How long tasks' use is taken together before something is learnt of it; 288 steps are a day."""
    report_interval_s: float = 10.0
    """A report is gossiped at least this often: less is fresher, more is quieter."""
    reports_per_second: float = 32.0
    """All nodes together gossip so many reports a second at most, beside what others must know at once: more shows
    larger clusters fresher, and costs every node."""
    retry_s: float = 1.0
    """First wait for an answer before a message is repeated; far above a round trip."""
    retry_max_s: float = 30.0
    """The wait doubles up to this."""
    window: int = 1000
    """Most unanswered entries of one kind towards one peer."""
    lost_grace_s: float = 30.0
    """A task starts elsewhere when its node has failed, or has not been heard of since this node's start, for this
    long: less is faster, more runs fewer tasks twice."""
    left_grace_s: float = 600.0
    """The same for a node that said goodbye: its agent may be back soon."""
    orphan_grace_s: float = 86_400.0
    """A task whose home lost its ledger runs on for so long, in case that ledger returns; then it is ended."""
    holding_interval_s: float = 10.0
    """How often a node tells homes what it holds of them: bounds how long an outdated one runs."""
    census_interval_s: float = 60.0
    """How often a home asks nodes for what it believes them to hold."""
    follow_interval_s: float = 5.0
    """How often a home asks another for a job its own jobs depend on; changes are pushed besides."""
    settings_interval_s: float = 10.0
    """How often a node whose settings differ is told again; changes are told at once besides."""
    usage_interval_s: float = 30.0
    """How often homes tell the leader what was used: bounds how old fair shares are."""
    lease_s: float = 60.0
    """A single job runs this long without its home: less restarts it sooner elsewhere, more bears longer cuts."""
    containers_max: int = 1_000
    """For so many this node has addresses."""
    sites_max: int = 10_000
    """Most sites this node keeps, asleep ones included."""
    sites_per_owner_max: int = 1000
    """Most sites of one user."""
    sites_up_per_owner_max: int = 1000
    """Most sites of one user that this node keeps up at once."""
    site_drain_s: float = 600.0
    """A site's former container runs on this long at most while it has requests."""
    queue_policy: str = "easy"
    """Fcfs: the first that finds no room holds up all behind it; easy: it gets a reservation and others may slip past
    without delaying it (backfilling); conservative: the first reservations_max all get one."""
    estimate_s: float = 3600.0
    """A job without a time limit is planned as if it ran this long: less lets more of them slip past, and delays the
    one they slip past when they run longer."""
    reservations_max: int = 20
    """Most waiting jobs that get a reservation with queue_policy conservative: bounds one pass's time."""
    gather_s: float = 0.12
    """While a gang is ending, the leader waits so long for the word of all its nodes before it places; four times as
    long where most have told by then."""
    hold_ttl_s: float = 10.0
    """A hold on a node ends after this unless the leader renews it, at a third of this."""
    reserve_s: float = 1.0
    """A node keeps room for a member of a gang this long while the home gathers the others."""
    go_timeout_s: float = 2.0
    """An order to a home without any effect is given up after this and its space offered again."""
    order_batch: int = 1000
    """Most tasks the leader places in one pass: bounds one pass's time."""
    leader_publish_s: float = 1.0
    """The number waiting is gossiped at most this often."""
    restart_s: float = 1.0
    """First wait before a service or a failed set-up is tried again."""
    restart_max_s: float = 300.0
    """That wait doubles up to this."""
    handover_s: float = 300.0
    """A drained node's service runs on this long at most while it starts elsewhere (0: it stops first)."""
    history_jobs: int = 10_000
    """Finished jobs kept; the oldest are dropped first."""
    jobs_max: int = 1_000_000
    """Unfinished jobs this home takes; more are refused."""
    jobs_bytes_max: int = 1 << 30
    """What these may take in its ledger, in all."""
    scripts_bytes_max: int = 1 << 30
    """All large scripts of this home's jobs together; more are refused."""

    def __post_init__(self) -> None:
        if self.queue_policy not in ("fcfs", "easy", "conservative"):
            raise InvalidSpec("queue_policy", self.queue_policy, "Use fcfs, easy or conservative.")
        _require_at_least("go_timeout_s", self.go_timeout_s, "reserve_s", self.reserve_s)
        if self.policy not in PLACEMENT_POLICIES:
            raise InvalidSpec("policy", self.policy, f"Use one of: {', '.join(PLACEMENT_POLICIES)}.")
        _require_at_least("retry_max_s", self.retry_max_s, "retry_s", self.retry_s)
        _require_at_least("left_grace_s", self.left_grace_s, "lost_grace_s", self.lost_grace_s)
        _require_at_least("restart_max_s", self.restart_max_s, "restart_s", self.restart_s)


def _require_at_least(name: str, value: float, bound_name: str, bound: float) -> None:
    if value < bound:
        raise InvalidSpec(name, value, f"The value must be at least {bound_name}, which is {bound}.")


GANG_RESERVE_FACTOR_MAX = 8
"""How many times longer than usual a home with slow nodes may ask for reservations."""


def expected_run_s(spec: JobSpec, config: SchedulerConfig) -> float:
    """Return the task's time limit, the configured estimate where it has none, infinity for a service."""
    if spec.kind is JobKind.SERVICE:
        return inf
    return spec.time_limit_s if spec.time_limit_s is not None else config.estimate_s
