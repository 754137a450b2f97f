"""Enforce the limits on the number and total size of a home's unfinished jobs.

The counts are maintained incrementally, so a submission does not scan the jobs. An owner with a large share of the
backlog is refused earlier than other owners (see `core/shares.py`).
"""

from collections import Counter

from scheduler.core.shares import is_below_threshold
from scheduler.model.config import SchedulerConfig
from scheduler.model.environment import Base
from scheduler.model.errors import Overloaded, OwnerOverloaded
from scheduler.model.resources import MIB


class Backlog:
    def __init__(self, config: SchedulerConfig) -> None:
        self._config = config
        self._sizes: dict[int, int] = {}
        self._bases: dict[int, Base] = {}
        self._jobs_of_base: Counter[str] = Counter()
        self._bytes = 0
        self._counts: Counter[str] = Counter()
        self._bytes_of: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._sizes)

    def add(self, job_id: int, owner: str, size: int, base: Base | None = None) -> None:
        """Count a new or restored job. `size` excludes the base of its environment, which is counted only once."""
        self._sizes[job_id] = size
        if base is not None:
            self._bases[job_id] = base
            if base.key not in self._jobs_of_base:
                size += base.size_bytes
            self._jobs_of_base[base.key] += 1
        self._bytes += size
        self._counts[owner] += 1
        self._bytes_of[owner] += size

    def remove(self, job_id: int, owner: str) -> None:
        size = self._sizes.pop(job_id, None)
        if size is None:
            return
        base = self._bases.pop(job_id, None)
        if base is not None:
            self._jobs_of_base[base.key] -= 1
            if not self._jobs_of_base[base.key]:
                del self._jobs_of_base[base.key]
                size += base.size_bytes
        self._bytes -= size
        self._counts[owner] -= 1
        self._bytes_of[owner] -= size
        if not self._counts[owner]:
            del self._counts[owner], self._bytes_of[owner]

    def check(self, owner: str, incoming: int, size: int) -> None:
        """Raise Overloaded unless an owner may submit `incoming` more jobs with a total of `size` bytes."""
        jobs_max = self._config.jobs_max
        bytes_max = self._config.jobs_bytes_max
        if len(self) + incoming > jobs_max:
            raise Overloaded(
                f"This node has reached its limit of {jobs_max} unfinished jobs (jobs_max). "
                "Submit through another node."
            )
        if self._bytes + size > bytes_max:
            limit_mib = bytes_max // MIB
            raise Overloaded(
                f"This node has reached its limit of {limit_mib} MiB of unfinished jobs (jobs_bytes_max). "
                "Submit through another node."
            )
        if not is_below_threshold(self._counts[owner] + incoming - 1, len(self), jobs_max):
            raise OwnerOverloaded(
                f"User {owner} has {self._counts[owner]} unfinished jobs on this node, and the remaining capacity is "
                "reserved for other users. Try again after some jobs have finished."
            )
        if not is_below_threshold(self._bytes_of[owner] + size, self._bytes, bytes_max):
            owner_mib = self._bytes_of[owner] // MIB
            raise OwnerOverloaded(
                f"The unfinished jobs of user {owner} take {owner_mib} MiB on this node, and the remaining capacity is "
                "reserved for other users. Try again after some jobs have finished."
            )
