"""The typed results of the client's methods. `raw` has the complete document of the HTTP API."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Self

from fofoca.documents import (
    AmountsDocument,
    EventDocument,
    JobDocument,
    JobSummaryDocument,
    NodeDocument,
    OperationDocument,
    ServiceDocument,
    TaskDocument,
    VersionDocument,
    VolumeDocument,
)

FINAL_STATES = frozenset({"succeeded", "failed", "cancelled", "lost"})


@dataclass(frozen=True, kw_only=True)
class Document[Raw]:
    """The base class of the results. Fields that a newer node adds appear only in `raw`."""

    raw: Raw = field(repr=False, compare=False)


@dataclass(frozen=True, kw_only=True)
class Identity(Document[VersionDocument]):
    """The authenticated user, and the node that responded."""

    user: str
    role: str
    cluster: str
    node: str
    version: str

    @classmethod
    def from_json(cls, raw: VersionDocument) -> Self:
        return cls(
            user=raw["user"],
            role=raw["role"],
            cluster=raw["cluster"],
            node=raw["node"],
            version=raw["version"],
            raw=raw,
        )


@dataclass(frozen=True, kw_only=True)
class Task(Document[TaskDocument]):
    """One task of a job. `node` is empty and `attempt` is 0 until the task is placed. `job` is the ID of its run."""

    index: int
    state: str
    job: int = 0
    node: str = ""
    attempt: int = 0
    exit_code: int | None = None
    reason: str = ""

    @classmethod
    def from_json(cls, raw: TaskDocument, job: int = 0) -> Self:
        return cls(
            index=raw["index"],
            job=job,
            state=raw["state"],
            node=raw.get("node", ""),
            attempt=raw.get("attempt", 0),
            exit_code=raw.get("exit_code"),
            reason=raw.get("reason", ""),
            raw=raw,
        )

    @property
    def artifacts(self) -> str:
        """The digest of the task's stored artifacts, or "" if it has none."""
        result = self.raw.get("result")
        return result.get("artifacts", "") if result else ""


@dataclass(frozen=True, kw_only=True)
class JobStatus(Document[JobDocument | JobSummaryDocument]):
    """The state of a job at one time. `counts` has the number of tasks in each state."""

    id: int
    name: str
    owner: str
    home: str
    state: str
    submitted_unix_s: float
    counts: Mapping[str, int]

    @classmethod
    def from_json(cls, raw: JobDocument | JobSummaryDocument, counts: Mapping[str, int]) -> Self:
        return cls(
            id=raw["id"],
            name=raw["name"],
            owner=raw["owner"],
            home=raw["home"],
            state=raw["state"],
            submitted_unix_s=raw["submitted_unix_s"],
            counts=counts,
            raw=raw,
        )

    @property
    def is_finished(self) -> bool:
        return self.state in FINAL_STATES


@dataclass(frozen=True, kw_only=True)
class Resources(Document[AmountsDocument]):
    """Amounts of CPU in thousandths of a core, of memory in bytes, and of custom resources."""

    cpu_milli: int
    memory_bytes: int
    extra: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def from_json(cls, raw: AmountsDocument) -> Self:
        return cls(cpu_milli=raw["cpu_milli"], memory_bytes=raw["memory_bytes"], extra=raw.get("extra", {}), raw=raw)


@dataclass(frozen=True, kw_only=True)
class Node(Document[NodeDocument]):
    """A node. `state` is alive, suspect, down, failed or left."""

    name: str
    state: str
    address: str
    accepting: bool
    labels: Mapping[str, str]
    allocatable: Resources
    committed: Resources
    used: Resources

    @classmethod
    def from_json(cls, raw: NodeDocument) -> Self:
        return cls(
            name=raw["name"],
            state=raw["state"],
            address=raw["address"],
            accepting=raw["accepting"],
            labels=raw["labels"],
            allocatable=Resources.from_json(raw["allocatable"]),
            committed=Resources.from_json(raw["committed"]),
            used=Resources.from_json(raw["used"]),
            raw=raw,
        )


@dataclass(frozen=True, kw_only=True)
class Event(Document[EventDocument]):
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

    @classmethod
    def from_json(cls, raw: EventDocument) -> Self:
        return cls(
            id=raw["id"],
            unix_s=raw["unix_s"],
            kind=raw["kind"],
            text=raw["text"],
            node=raw.get("node", ""),
            job=raw.get("job"),
            tasks=raw.get("tasks", ""),
            exit_code=raw.get("exit_code"),
            state=raw.get("state", ""),
            service=raw.get("service", ""),
            raw=raw,
        )


@dataclass(frozen=True, kw_only=True)
class Service(Document[ServiceDocument]):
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

    @classmethod
    def from_json(cls, raw: ServiceDocument) -> Self:
        return cls(
            name=raw["name"],
            owner=raw["owner"],
            state=raw["state"],
            version=raw["version"],
            replicas=raw["replicas"],
            ready=raw["ready"],
            image=raw["image"],
            address=raw["address"],
            failed_reason=raw.get("failed_reason", ""),
            raw=raw,
        )


@dataclass(frozen=True, kw_only=True)
class Volume(Document[VolumeDocument]):
    """A user volume. `size_bytes` is None until its node has measured it."""

    name: str
    owner: str
    node: str
    size_bytes: int | None = None

    @classmethod
    def from_json(cls, raw: VolumeDocument) -> Self:
        return cls(name=raw["name"], owner=raw["owner"], node=raw["node"], size_bytes=raw.get("size_bytes"), raw=raw)


@dataclass(frozen=True)
class ClusterOperation:
    """A change that the cluster completes or undoes, such as the `snapshot` (`kind`) of a container (`subject`)."""

    id: str
    kind: str
    subject: str
    state: str
    raw: OperationDocument = field(repr=False, compare=False)

    @classmethod
    def from_json(cls, raw: OperationDocument) -> ClusterOperation:
        return cls(raw["id"], raw["kind"], raw["subject"], raw["state"], raw)
