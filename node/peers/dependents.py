"""Query the cluster for the workloads that depend on some data, before that data is deleted.

Each node responds for the workloads in its scheduler (see `scheduler/queries/dependencies.py` and
`node/driver/dependency_service.py`).
"""

from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

import msgspec

from node.peers.fan_out import Targets
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from scheduler.queries.dependencies import DataKind

QUERY_TIMEOUT_S = 2.0
REENCRYPT_TIMEOUT_S = 15.0
LABELS_MAX = 20
"""The number of workloads that one node reports for each piece of data."""


class Query(msgspec.Struct, frozen=True):
    """A request for the workloads that need the data whose identifier starts with one of `prefixes`."""

    kind: DataKind
    prefixes: tuple[str, ...]


Labels = dict[str, list[str]]
QUERY_METHOD = Method("dependents.query", msgpack(Query), msgpack(Labels))
ARTIFACTS_METHOD = Method("dependents.artifacts", msgpack(list[str]), msgpack(Labels))
UNKNOWN_JOBS_METHOD = Method("dependents.unknown_jobs", msgpack(tuple[str, list[int]]), msgpack(list[int]))
"""Returns the IDs for which a home has no job of an owner."""
REENCRYPT_METHOD: Method[None, Labels] = Method("dependents.reencrypt", msgpack(None), msgpack(Labels))


class Findings(NamedTuple):
    """The merged responses of all reachable nodes."""

    values: dict[str, list[str]]
    silent: list[str]
    """The nodes that did not respond, so their workloads are unknown."""

    def merged(self) -> list[str]:
        """Return all values, regardless of their keys."""
        return list(dict.fromkeys(value for values in self.values.values() for value in values))

    def labels_of(self, identifier: str) -> list[str]:
        """Return the workloads that need one piece of data, and a label for each node whose workloads are unknown."""
        unknown = (f"possibly those of the unreachable node {node}" for node in self.silent)
        return [*self.values.get(identifier, ()), *unknown]


class Dependents:
    """The client of the queries. `alive` returns the other reachable nodes, and `homes` all that may have workloads."""

    def __init__(
        self, peers: Peers, alive: Callable[[], Iterable[str]], homes: Callable[[], Iterable[str]] = tuple
    ) -> None:
        self._peers = peers
        self._alive = alive
        self._homes = homes

    async def of(self, kind: DataKind, *prefixes: str) -> Findings:
        """Return the labels of the workloads that need some data, by the data's identifier."""
        return await self._collect(QUERY_METHOD, Query(kind, prefixes))

    async def artifacts(self, inputs: Collection[str]) -> dict[str, list[str]]:
        """Return the archives, as OWNER/DIGEST, that each input stands for. Only the job's home node has its record."""
        if not inputs:
            return {}
        return (await self._collect(ARTIFACTS_METHOD, list(inputs))).values

    async def of_archive(self, owner: str, digest: str) -> list[str]:
        """Return the labels of the workloads that need an archive, as an upload or as another job's artifacts."""
        archive = f"{owner}/{digest}"
        uploads = await self.of(DataKind.UPLOAD, archive)
        inputs = await self.of(DataKind.INPUT, f"{owner}/")
        labels = uploads.labels_of(archive)
        for source, archives in (await self.artifacts(inputs.values)).items():
            if archive in archives:
                labels += inputs.values[source]
        return list(dict.fromkeys(labels))

    async def archives_of(self, owner: str) -> set[str]:
        """Return the digests of all archives that an owner's workloads on the reachable nodes need."""
        uploads = await self.of(DataKind.UPLOAD, f"{owner}/")
        inputs = await self.of(DataKind.INPUT, f"{owner}/")
        artifacts = await self.artifacts(inputs.values)
        return {archive.rpartition("/")[2] for archive in set(uploads.values).union(*artifacts.values())}

    async def reencrypt(self) -> Findings:
        """Make every node encrypt its workloads' secrets with its primary key, and return the workloads that remain."""
        return await self._collect(REENCRYPT_METHOD, None, REENCRYPT_TIMEOUT_S)

    async def _collect[Request](
        self, method: Method[Request, Labels], request: Request, timeout_s: float = QUERY_TIMEOUT_S
    ) -> Findings:
        nodes = [self._peers.name, *self._alive()]
        responses = await self._peers.call_each(Targets(nodes, list(self._homes())), method, request, timeout_s)
        findings = Findings({}, list(responses.silent))
        for response in responses.values.values():
            for key, values in response.items():
                findings.values[key] = list(dict.fromkeys((*findings.values.get(key, ()), *values)))
        return findings
