"""The data of a simulated etcd: keys with revisions, transactions and leases, in the form of etcd's JSON gateway."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from sortedcontainers import SortedDict

from node.ledger.etcd.client import BAD_REQUEST, Body
from node.ledger.etcd.connection import GrpcError

NOT_FOUND = 5
OUT_OF_RANGE = 11
OPERATIONS_MAX = 128
REQUEST_BYTES_MAX = 3 << 19


class Version(NamedTuple):
    """A key's value from a revision on. The value None marks a deletion."""

    revision: int
    value: bytes | None
    created: int = 0
    lease: int = 0


ABSENT = Version(0, None)


class EtcdData:
    def __init__(self, clock: Callable[[], float]) -> None:
        self.revision = 1
        self._clock = clock
        self._history: SortedDict[bytes, list[Version]] = SortedDict()
        self._ttls: dict[int, int] = {}
        self._expiries: dict[int, float] = {}
        self._last_lease = 0

    def copy_at(self, revision: int) -> EtcdData:
        """Return the data of a member that has applied the changes up to `revision`."""
        copy = EtcdData(self._clock)
        copy.revision = revision
        copy._last_lease = self._last_lease
        copy._ttls = dict(self._ttls)
        for key, versions in self._history.items():
            copy._history[key] = [version for version in versions if version.revision <= revision]
        copy.renew_leases()
        for key in copy._history:
            if lease := copy._version(key).lease:
                copy._expiries.setdefault(lease, 0.0)
        return copy

    def load(self, values: Mapping[bytes, bytes | None]) -> None:
        """Set any number of keys directly. None deletes a key."""
        revision = self.revision + 1
        for key, value in values.items():
            self._store(key, Version(revision, value, 0 if value is None else revision))

    def execute(self, path: str, body: Body) -> dict[str, Any]:
        """Execute a call on keys or leases. Raises GrpcError."""
        if path == "/v3/lease/keepalive":
            return {"result": self.keep_alive(body)}
        calls = {"range": self.range, "txn": self.transact, "grant": self.grant, "revoke": self.revoke}
        return calls[path.rpartition("/")[2]](body)

    def _version(self, key: bytes, revision: int = 0) -> Version:
        for version in reversed(self._history.get(key, ())):
            if not revision or version.revision <= revision:
                return version
        return ABSENT

    def select(self, request: Body) -> list[tuple[bytes, Version]]:
        revision = int(request.get("revision", 0))
        if revision > self.revision:
            raise GrpcError("etcdserver: mvcc: required revision is a future revision", OUT_OF_RANGE)
        versions = ((key, self._version(key, revision)) for key in keys_in(self._history, request))
        return [(key, version) for key, version in versions if version.value is not None]

    def range(self, request: Body) -> dict[str, Any]:
        response: dict[str, Any] = {"header": {"revision": self.revision}}
        oldest = int(request.get("min_mod_revision", 0))
        rows = []
        for key, version in self.select(request):
            if version.revision >= oldest and not request.get("count_only"):
                has_value = version.value and not request.get("keys_only")
                rows.append({"key": key, "value": version.value} if has_value else {"key": key})
        limit = int(request.get("limit", 0)) or len(rows)
        if rows:
            response["kvs"] = rows[:limit]
        if len(rows) > limit:
            response["more"] = 1
        return response

    def transact(self, request: Body) -> dict[str, Any]:
        _check_length(request, OPERATIONS_MAX)
        succeeded, operations = self._choose(request)
        steps = [self._flatten(operation) for operation in operations]
        self._check_writes([step for group in steps for step in group])
        revision = self.revision + 1
        response: dict[str, Any] = {"succeeded": 1} if succeeded else {}
        for operation, group in zip(operations, steps, strict=True):
            results = [self._apply(step, revision) for step in group]
            response.setdefault("responses", []).append({} if "requestTxn" in operation else results[0])
        return response

    def _choose(self, request: Body) -> tuple[bool, list[Body]]:
        succeeded = all(map(self._holds, request.get("compare", ())))
        return succeeded, request.get("success" if succeeded else "failure", [])

    def _flatten(self, operation: Body) -> list[Body]:
        """Resolve nested transactions. etcd evaluates all conditions before the first write."""
        if "requestTxn" not in operation:
            return [operation]
        _, operations = self._choose(operation["requestTxn"])
        return [step for nested in operations for step in self._flatten(nested)]

    def _holds(self, condition: Body) -> bool:
        version = self._version(condition["key"])
        match condition["result"], condition["target"]:
            case "EQUAL", "VALUE":
                return version.value == condition["value"]
            case "EQUAL", "CREATE":
                return version.created == int(condition["create_revision"])
        raise NotImplementedError(f"The simulated etcd lacks the condition {condition}.")

    def _check_writes(self, steps: list[Body]) -> None:
        puts = [step["requestPut"] for step in steps if "requestPut" in step]
        deletions = [step["requestDeleteRange"] for step in steps if "requestDeleteRange" in step]
        written = SortedDict.fromkeys(put["key"] for put in puts)
        if len(written) < len(puts) or any(keys_in(written, deletion) for deletion in deletions):
            raise GrpcError("etcdserver: duplicate key given in txn request", BAD_REQUEST)
        if sum(len(put["key"]) + len(put.get("value", b"")) for put in puts) > REQUEST_BYTES_MAX:
            raise GrpcError("etcdserver: request is too large", BAD_REQUEST)
        for put in puts:
            if put.get("lease"):
                self._require_lease(int(put["lease"]))

    def _apply(self, operation: Body, revision: int) -> dict[str, Any]:
        if "requestRange" in operation:
            return {"response_range": self.range(operation["requestRange"])}
        if put := operation.get("requestPut"):
            created = self._version(put["key"]).created or revision
            self._store(put["key"], Version(revision, bytes(put.get("value", b"")), created, int(put.get("lease", 0))))
        else:
            for key, _ in self.select(operation["requestDeleteRange"]):
                self._store(key, Version(revision, None))
        return {}

    def _store(self, key: bytes, version: Version) -> None:
        self._history.setdefault(key, []).append(version)
        self.revision = version.revision

    # --- Leases

    def grant(self, request: Body) -> dict[str, Any]:
        self._last_lease += 1
        self._ttls[self._last_lease] = int(request["TTL"])
        return self.keep_alive({"ID": self._last_lease})

    def keep_alive(self, request: Body) -> dict[str, Any]:
        lease = int(request["ID"])
        if lease not in self._ttls:
            return {"ID": lease}
        self._expiries[lease] = self._clock() + self._ttls[lease]
        return {"ID": lease, "TTL": self._ttls[lease]}

    def revoke(self, request: Body) -> dict[str, Any]:
        lease = int(request["ID"])
        self._require_lease(lease)
        del self._expiries[lease]
        self._ttls.pop(lease, None)
        revision = self.revision + 1
        for key in self._history:
            if self._version(key).lease == lease:
                self._store(key, Version(revision, None))
        return {}

    def _require_lease(self, lease: int) -> None:
        if lease not in self._expiries:
            raise GrpcError("etcdserver: requested lease not found", NOT_FOUND)

    def renew_leases(self) -> None:
        """Restart every lease's time, as a new leader does."""
        for lease in self._ttls:
            self.keep_alive({"ID": lease})

    def expire_leases(self) -> None:
        now_s = self._clock()
        for lease in [lease for lease, expiry_s in self._expiries.items() if expiry_s <= now_s]:
            self.revoke({"ID": lease})


def keys_in(keys: SortedDict[bytes, Any], request: Body) -> list[bytes]:
    """Return the keys that are in a request's range."""
    end = request.get("range_end") or request["key"] + b"\0"
    return list(keys.irange(request["key"], None if end == b"\0" else end, inclusive=(True, False)))


def _check_length(request: Body, allowed: int) -> None:
    length = max(len(request.get(part, ())) for part in ("compare", "success", "failure"))
    if length > allowed:
        raise GrpcError("etcdserver: too many operations in txn request", BAD_REQUEST)
    for operation in (*request.get("success", ()), *request.get("failure", ())):
        if "requestTxn" in operation:
            _check_length(operation["requestTxn"], allowed - length)
