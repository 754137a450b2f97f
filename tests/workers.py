"""Distribute test files over pytest-xdist's workers."""

import os

from xdist.scheduler import LoadFileScheduling

from tests import suites

CORES = len(os.sched_getaffinity(0))


def worker_count(part: str | None) -> int:
    """Return the number of workers for a part of the tests."""
    if part in ("browsers", "alerts"):
        # Chromium aborts its requests when another test adds a network interface. Alerts measure the real host's load.
        return 1
    if part in ("simulations", "models"):
        return CORES
    # Labs often wait, so one more worker fills the gaps. With more than that, agents miss their real deadlines.
    return CORES + 1


class SharedLabScheduling(LoadFileScheduling):
    """Assigns whole files to workers. Files that share a lab form one unit, which starts first."""

    def _split_scope(self, nodeid: str) -> str:
        path = super()._split_scope(nodeid)
        return next((prefix for prefix in suites.SHARED_LABS if path.startswith(f"tests/{prefix}")), path)

    def _assign_work_unit(self, node) -> None:
        for unit in [name for name in self.workqueue if name.startswith(suites.SHARED_LABS)]:
            self.workqueue.move_to_end(unit, last=False)
        super()._assign_work_unit(node)
