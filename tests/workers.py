"""Distribute test files over pytest-xdist's workers so that waiting and computing overlap.

End-to-end tests mostly wait, and simulations only compute. If one kind ran after the other, the cores would be partly
idle at first and oversubscribed afterwards. One worker for every two cores therefore starts with the simulations.
"""

from __future__ import annotations

import os
import zlib
from functools import cached_property

from xdist.scheduler import LoadFileScheduling

from tests import suites

CORES = os.cpu_count() or 1
SIMULATION_WORKERS = max(1, CORES // 2)
WORKERS = 2 * CORES + SIMULATION_WORKERS
SIMULATION_UNIT = "simulations-"


class OverlappingScheduling(LoadFileScheduling):
    """Assigns whole files to workers. Simulations, and files that share a lab, form units that start first."""

    @cached_property
    def _has_end_to_end_tests(self) -> bool:
        return any(test.startswith("tests/end_to_end/") for test in self.collection)

    def _split_scope(self, nodeid: str) -> str:
        path = super()._split_scope(nodeid)
        if path.removeprefix("tests/").startswith(suites.SIMULATIONS) and self._has_end_to_end_tests:
            return f"{SIMULATION_UNIT}{zlib.crc32(path.encode()) % SIMULATION_WORKERS}"
        return next((each for each in suites.SHARED_LABS if path.startswith(f"tests/{each}")), path)

    def _assign_work_unit(self, node) -> None:
        for unit in [name for name in self.workqueue if name.startswith((SIMULATION_UNIT, *suites.SHARED_LABS))]:
            self.workqueue.move_to_end(unit, last=False)
        super()._assign_work_unit(node)
