"""Tests for reconciling the ledger's allocations with the containers that exist on the host.

Containers carry their own allocation records. A ledger that was copied from another host lists that host's containers.
"""

import pytest

from node.agent.agent import reconcile_allocations
from scheduler.core.records import ALLOCATIONS, AllocationRecord
from scheduler.model.encoding import UNCONVERTED
from scheduler.model.task import Allocation, AllocationId, Result
from tests.node.ledger.memory_ledger import MemoryLedger
from tests.node.shell import SPEC

LOST, HERE, ELSEWHERE, ENDED = (Allocation(AllocationId(job, 0, 1), "n1", "ann", SPEC) for job in range(1, 5))


@pytest.mark.parametrize(("replaced", "left"), [(False, {1, 2, 3, 4}), (True, {1, 2, 4})])
async def test_copied_ledger_neither_starts_nor_stops_containers_of_another_host(
    replaced: bool, left: set[int]
) -> None:
    records = (AllocationRecord(HERE), AllocationRecord(ELSEWHERE), AllocationRecord(ENDED, Result(exit_code=0)))
    rows = {ALLOCATIONS: {str(record.allocation.id): UNCONVERTED.encode(record) for record in records}}
    ledger = MemoryLedger(rows)
    remaining = await reconcile_allocations(rows, [LOST, HERE], ledger, UNCONVERTED, replaced=replaced)
    assert remaining[ALLOCATIONS].keys() == {f"{job}.0.1" for job in left}
    assert (await ledger.load())[ALLOCATIONS].keys() == remaining[ALLOCATIONS].keys()
