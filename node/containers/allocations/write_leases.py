"""Execute the scheduler's changes of write leases."""

from collections.abc import Callable
from math import inf

import trio

from node.base import logs
from node.containers.runtime.write_leases import WriteLeaseFiles
from scheduler.model.actions import SetWriteLease
from scheduler.model.events import WriteLeasesFound
from scheduler.model.write_lease import HeldLease

log = logs.get("allocations")


def is_expired(files: WriteLeaseFiles, home: str) -> bool:
    stored = files.read(home)
    return stored is None or stored.until_s <= trio.current_time()


def set_write_lease(files: WriteLeaseFiles, post: Callable[[WriteLeasesFound], None], action: SetWriteLease) -> None:
    """Store a lease, unless that would thaw tasks which their home node has not confirmed.

    The scheduler's clock stops while the host is suspended, so it can consider an expired lease valid.
    """
    lease = action.lease
    if lease.until_s > trio.current_time() and not action.is_confirmed and is_expired(files, lease.home):
        post(WriteLeasesFound((files.read(lease.home) or HeldLease(lease.home, -inf),)))
        return
    try:
        files.write(lease)
    except OSError as error:
        log.warning("cannot store a write lease, so its tasks may be frozen", home=lease.home, why=str(error))
