"""Store this node's allocations, with one copy of a large spec for all its tasks.

Otherwise, admitting 200 tasks of an array with a 2 MiB environment would be a single commit of 400 MiB.
"""

import hashlib
from collections import Counter

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import (
    ALLOCATION_SPECS,
    ALLOCATIONS,
    AllocationRecord,
    Rows,
    delete_allocation,
    put_allocation,
    read_table,
)
from scheduler.model.job import JobSpec
from scheduler.model.task import AllocationId

SHARED_BYTES_MIN = 16 << 10


class AllocationRows:
    """The tables of allocations and their specs."""

    def __init__(self) -> None:
        self._shared: dict[AllocationId, tuple[JobSpec, str]] = {}
        """The spec and its key, for each allocation that has a separately stored spec."""
        self._latest: AllocationId | None = None
        self._references: Counter[str] = Counter()

    def restore(self, fx: Effects, rows: Rows) -> list[AllocationRecord]:
        """Return the stored records with their complete specs."""
        specs = read_table(rows, ALLOCATION_SPECS, JobSpec)
        records = []
        for record in read_table(rows, ALLOCATIONS, AllocationRecord).values():
            allocation = record.allocation
            if record.spec_key:
                allocation = replace(allocation, spec=specs[record.spec_key])
                self._shared[allocation.id] = allocation.spec, record.spec_key
                self._references[record.spec_key] += 1
            records.append(replace(record, allocation=allocation, spec_key=""))
        for key in sorted(specs.keys() - self._references.keys()):
            fx.delete(ALLOCATION_SPECS, key)
        return records

    def put(self, fx: Effects, record: AllocationRecord) -> None:
        id_ = record.allocation.id
        spec = record.allocation.spec
        key = self._store_spec(fx, id_, spec)
        if not key:
            self._release(fx, id_)
            put_allocation(fx, record)
            return
        self._references[key] += 1
        self._release(fx, id_)
        self._shared[id_] = spec, key
        self._latest = id_
        outline = JobSpec(name=spec.name, argv=(), request=spec.request)
        put_allocation(fx, replace(record, allocation=replace(record.allocation, spec=outline), spec_key=key))

    def delete(self, fx: Effects, id_: AllocationId) -> None:
        delete_allocation(fx, id_)
        self._release(fx, id_)

    def _store_spec(self, fx: Effects, id_: AllocationId, spec: JobSpec) -> str:
        """Return the key of a spec's own row, or "" if it belongs in the allocation's row."""
        for candidate_id in (id_, self._latest):  # A match saves encoding and hashing the spec.
            if candidate_id is not None and candidate_id in self._shared:
                stored_spec, stored_key = self._shared[candidate_id]
                if stored_spec == spec:
                    return stored_key
        row = fx.row(spec)
        if len(row) < SHARED_BYTES_MIN:
            return ""
        key = hashlib.sha256(row).hexdigest()
        if key not in self._references:
            fx.put(ALLOCATION_SPECS, key, row)
        return key

    def _release(self, fx: Effects, id_: AllocationId) -> None:
        if id_ not in self._shared:
            return
        _, key = self._shared.pop(id_)
        self._references[key] -= 1
        if not self._references[key]:
            del self._references[key]
            fx.delete(ALLOCATION_SPECS, key)
