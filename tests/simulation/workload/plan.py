"""The plan of one simulation: its hosts, thresholds, requests and faults. A plan is plain data, and can be stored."""

import re
from typing import Any

import msgspec

USERS = ("ana", "bob", "eve")
OPERATOR = "ops"
ADMIN = "admin"
RANDOM = "random"
"""The name of the workload that draws its requests from the tables of routes and options."""
REFERENCE = re.compile(r"\$id\d+")
"""Stands for the ID in the response to an earlier request."""
NOW = "$now+"
"""The prefix of a timestamp that is relative to the time of its request."""
_CLUSTER_FAULTS = (
    "blackout",
    "packet loss",
    "slow network",
    "connection resets",
    "unknown commits",
    "key rotation",
    "lost quorum",
)
_GROUP_FAULTS = ("agent crash", "agent stop", "power cut", "partition")
"""These faults affect all their nodes. The remaining ones affect only their first node."""


class Request(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, tag="request"):
    """One HTTP request. It is skipped if it has a reference to a request that returned no ID."""

    route: str
    """The method and the path's template, as in `GET /v1/jobs/{id}`."""
    arguments: tuple[str, ...] = ()
    query: dict[str, str] = {}
    body: Any = None
    user: str = ADMIN
    node: str = "n1"
    defines: str = ""
    """The reference by which later requests use the returned ID."""
    waits: bool = False
    """Whether the next step waits for the job's start, the rollout or the operation."""
    pause_s: float = 0.0
    """The delay before this step."""
    when_idle: bool = False
    """Whether this step first waits until no container has run for some seconds."""
    forbidden: str = ""
    """The rule by which the cluster must refuse this request, if any."""
    token: str = ""
    """The defect of the request's token, if any: empty, forged, expired or revoked."""

    @property
    def method(self) -> str:
        return self.route.split()[0]

    @property
    def path(self) -> str:
        return re.sub(r"{[^}]+}", "{}", self.route.split()[1]).format(*self.arguments)

    @property
    def owner(self) -> str:
        return self.query.get("owner", self.user)

    @property
    def is_dry_run(self) -> bool:
        return any(self.query.get(name) in ("1", "yes") for name in ("plan", "test", "test_only", "dry_run"))


class Fault(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, tag="fault"):
    """One fault of `faults.py`. Later steps run while it lasts."""

    kind: str
    nodes: tuple[str, ...]
    lasts_s: float
    pause_s: float = 0.0
    after_steps: int = 0
    """For a fault at a commit, sync or call, the number of such steps that succeed first."""

    @property
    def victims(self) -> tuple[str, ...]:
        """The affected nodes. It is empty for a fault of the whole cluster."""
        if self.kind in _CLUSTER_FAULTS:
            return ()
        return self.nodes if self.kind in _GROUP_FAULTS else self.nodes[:1]


Step = Request | Fault


class Machine(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    cpus: int = 4
    memory_bytes: int = 8 << 30
    gpus: int = 0
    labels: dict[str, str] = {}


class Plan(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    seed: int
    """Decides the order of concurrent tasks and all random choices of the agents."""
    machines: dict[str, Machine]
    steps: tuple[Step, ...]
    ha: bool = False
    config: dict[str, Any] = {}
    """The agents' configuration, by `SECTION.KEY`."""
    thresholds: dict[str, int] = {}
    """Replacements of constants, by `MODULE.NAME`."""
    workload: str = RANDOM
    sleepers: int = 0
    """The number of further hosts, which are asleep when the steps begin. See `sleepers.py`."""

    @property
    def sleeper_names(self) -> list[str]:
        return [f"n{len(self.machines) + number}" for number in range(1, self.sleepers + 1)]
