"""The typed results of the client's methods. `raw` has the complete document of the HTTP API."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

FINAL_STATES = frozenset({"succeeded", "failed", "cancelled", "lost"})


@dataclass(frozen=True, kw_only=True)
class Document:
    """The base class of the results. Fields that a newer node adds appear only in `raw`."""

    raw: Mapping[str, Any] = field(repr=False, compare=False)

    @classmethod
    def from_json(cls, raw: Mapping[str, Any], **converted: Any) -> Self:
        names = {each.name for each in dataclasses.fields(cls)}
        return cls(**{**{name: value for name, value in raw.items() if name in names}, **converted, "raw": raw})


@dataclass(frozen=True, kw_only=True)
class Identity(Document):
    """The authenticated user, and the node that responded."""

    user: str
    role: str
    cluster: str
    node: str
    version: str


@dataclass(frozen=True, kw_only=True)
class Task(Document):
    """One task of a job. `node` is empty and `attempt` is 0 until the task is placed."""

    index: int
    state: str
    node: str = ""
    attempt: int = 0
    exit_code: int | None = None
    reason: str = ""

    @property
    def artifacts(self) -> str:
        """The digest of the task's stored artifacts, or "" if it has none."""
        return str((self.raw.get("result") or {}).get("artifacts") or "")


@dataclass(frozen=True, kw_only=True)
class JobStatus(Document):
    """The state of a job at one time. `counts` has the number of tasks in each state."""

    id: int
    name: str
    owner: str
    home: str
    state: str
    submitted_unix_s: float
    counts: Mapping[str, int]

    @property
    def is_finished(self) -> bool:
        return self.state in FINAL_STATES


@dataclass(frozen=True, kw_only=True)
class Resources(Document):
    """Amounts of CPU in thousandths of a core, of memory in bytes, and of custom resources."""

    cpu_milli: int
    memory_bytes: int
    extra: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Node(Document):
    """A node. `state` is alive, suspect, down, failed or left."""

    name: str
    state: str
    address: str
    accepting: bool
    labels: Mapping[str, str]
    allocatable: Resources
    committed: Resources
    used: Resources


@dataclass(frozen=True, kw_only=True)
class Event(Document):
    """A cluster event. `state` is set in the event that finishes a job."""

    id: str
    unix_s: float
    kind: str
    text: str
    node: str = ""
    job: int | None = None
    tasks: str = ""
    exit_code: int | None = None
    state: str = ""
    service: str = ""


@dataclass(frozen=True, kw_only=True)
class Service(Document):
    """A service. `state` is healthy, updating, degraded or failed, and `ready` counts its ready instances."""

    name: str
    owner: str
    state: str
    version: int
    replicas: int
    ready: int
    image: str
    address: str
    failed_reason: str = ""


@dataclass(frozen=True, kw_only=True)
class Volume(Document):
    """A user volume. `size_bytes` is None until its node has measured it."""

    name: str
    owner: str
    node: str
    size_bytes: int | None = None


@dataclass(frozen=True)
class ClusterOperation:
    """A change that the cluster completes or undoes, such as the `snapshot` (`kind`) of a container (`subject`)."""

    id: str
    kind: str
    subject: str
    state: str
    raw: Mapping[str, Any] = field(repr=False, compare=False)

    @classmethod
    def from_json(cls, raw: Mapping[str, Any]) -> ClusterOperation:
        return cls(raw["id"], raw["kind"], raw["subject"], raw["state"], raw)
