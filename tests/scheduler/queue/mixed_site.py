"""A site of complete schedulers with unequal nodes, on which jobs select their nodes in several ways."""

from collections.abc import Iterable, Mapping
from math import inf
from random import Random
from typing import Any, NamedTuple

from scheduler.model.events import SetSetting, SubmitJob
from scheduler.model.job import Constraint, JobKind, JobSpec, Operator
from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting, Licence, Partition, Ranking, Reservation, User
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import AllocationId, Result
from sim.agents.machines import Host, Links, Machines, quiet_config

CORE = Resources(1000, 1 << 30)
NODES = {"east": ("e1", "e2"), "west": ("w1", "w2", "w3")}
CORES = {"east": 4, "west": 8}
SELECTORS = ("partition", "constraint", "gpu", "reservation")
BEGIN_S = 10.0


class Submission(NamedTuple):
    at_s: float
    spec: JobSpec
    run_s: float
    owner: str = "ana"
    """Each user has a separate home node, so that one user's jobs do not change the job IDs of the other."""


def on_nodes(*names: str) -> tuple[Constraint, ...]:
    return (Constraint("node", Operator.IN, names),)


def job(
    name: str,
    cores: int,
    limit_s: float,
    where: tuple[Constraint, ...] = (),
    nodes: int = 1,
    gpu: str = "",
    **queueing: Any,
) -> JobSpec:
    """Return a batch job, or a service if `limit_s` is infinite."""
    request = CORE * cores + Resources(extra=((f"gpu/{gpu}", 1),) if gpu else ())
    return JobSpec(
        name,
        ("run",),
        request,
        kind=JobKind.BATCH if limit_s < inf else JobKind.SERVICE,
        time_limit_s=limit_s if limit_s < inf else None,
        constraints=where,
        gang=Gang(nodes=nodes) if nodes > 1 else None,
        queueing=Queueing(**queueing),
    )


def selection(selector: str, side: str) -> dict[str, Any]:
    """Return the arguments of `job` that confine it to one side of the site."""
    return {"where": on_nodes(*NODES[side])} if selector == "constraint" else {selector: side}


def settings_for(selector: str) -> dict[str, AnySetting]:
    if selector != "reservation":
        return {}
    users = ("ana", "ben")
    return {
        f"reservation/{side}": Reservation(nodes=nodes, start_unix_s=1.0, end_unix_s=1e6, users=users)
        for side, nodes in NODES.items()
    }


def backlog(rng: Random, side: str, owner: str, options: Mapping[str, Any], count: int = 25) -> list[Submission]:
    """Return jobs of mixed sizes that arrive faster than one side can run them."""
    submissions = []
    for number in range(count):
        limit_s = rng.uniform(30, 400)
        cores = rng.choice((1, 1, 2, 3, CORES[side]))
        spec = job(f"{side}-{number}", cores, limit_s, nodes=rng.choice((1, 1, 2)), **options)
        submissions.append(Submission(5 + 4 * number + rng.random(), spec, limit_s * rng.uniform(0.4, 0.9), owner))
    return submissions


class MixedSite(Machines):
    """Runs submissions until `until_s`. `starts_s` has each job's first start, and `stopped` the preempted jobs."""

    def __init__(self, submissions: Iterable[Submission], settings: Mapping[str, AnySetting], until_s: float) -> None:
        config = quiet_config()
        hosts = [Host(name, number, Resources(1, 1), config=config) for number, name in enumerate(("ana", "ben"), 1)]
        for side, names in NODES.items():
            capacity = CORE * CORES[side] + Resources(extra=((f"gpu/{side}", 8),))
            hosts += [Host(name, number, capacity, config=config) for number, name in enumerate(names, len(hosts) + 1)]
        super().__init__(hosts, ["ana", "ben"], Links())
        self.starts_s: dict[str, float] = {}
        self.stopped: set[str] = set()
        self._names: dict[int, str] = {}
        self._run_s: dict[str, float] = {}
        self.start_all()
        defaults = {
            "ranking/default": Ranking(share_s=0),
            "user/*": User(resources_max={"tasks": 10_000}),  # A job with a quota always goes through the queue.
            "licence/solver": Licence(count=6),
            **{f"partition/{side}": Partition(constraints=on_nodes(*names)) for side, names in NODES.items()},
        }
        for name, value in {**defaults, **settings}.items():
            self.post(hosts[0], SetSetting(name, value, self.unix_s))
        for submission in submissions:
            self.kernel.at(BEGIN_S + submission.at_s, self._submit, submission)
        self.kernel.run_until(BEGIN_S + until_s)

    def _submit(self, submission: Submission) -> None:
        self._run_s[submission.spec.name] = submission.run_s
        self.post(self.hosts[submission.owner], SubmitJob(submission.owner, submission.spec, self.unix_s))

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        self._names[id_.job] = spec.name
        self.starts_s.setdefault(spec.name, self.kernel.now - BEGIN_S)
        return self._run_s[spec.name]

    def on_task_ended(self, host: Host, id_: AllocationId, result: Result) -> None:
        if result.signal:
            self.stopped.add(self._names[id_.job])
