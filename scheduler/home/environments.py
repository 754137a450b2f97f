"""Choose the base of each new job's environment, and delete a base with its last job (see `model/environment.py`).

Owners never share a base, so neither storage nor timing reveals another user's variables.
"""

from dataclasses import dataclass
from itertools import islice

from scheduler.core.effects import Effects
from scheduler.core.records import ENVIRONMENTS, Rows
from scheduler.model.environment import Base, SharedEnvironment, Variables, text_size
from scheduler.model.job import JobRecord

SHARED_BYTES_MIN = 512
"""A smaller environment does not justify a second row."""
COMPARED_BASES_MAX = 8


@dataclass(slots=True)
class _Entry:
    """The use of one base."""

    latest: SharedEnvironment
    jobs: int = 0
    differences_bytes: int = 0
    """The size of the differences that jobs have stored. Once it exceeds that of a base, a new base is cheaper."""


class Environments:
    """The bases of one home's jobs."""

    def __init__(self) -> None:
        self._by_owner: dict[str, dict[str, _Entry]] = {}
        """Each owner's bases by key, with the most recently used one last."""

    def share(self, fx: Effects, owner: str, variables: Variables) -> Variables:
        """Return a new job's environment, and store its base if that is new. The caller must then `add` the job."""
        size_bytes = text_size(variables)
        if size_bytes < SHARED_BYTES_MIN:
            return tuple(variables)
        entries = self._by_owner.get(owner, {})
        if entries:
            unshared_bytes, entry = _closest(entries, variables)
            variables = entry.latest if entry.latest == variables else entry.latest.base.share(variables)
            entry.differences_bytes += unshared_bytes
            if entry.differences_bytes + unshared_bytes < size_bytes:
                return variables
            entry.differences_bytes = 0
        base = Base.create(owner, variables)
        if base.key in entries:
            return entries[base.key].latest.base.share(variables)
        fx.put(ENVIRONMENTS, base.key, base.encode())
        return base.share(variables)

    def add(self, record: JobRecord) -> int:
        """Count a new or restored job. Return the size of its base if it is the first job with it, or else 0."""
        environment = record.spec.env
        if not isinstance(environment, SharedEnvironment):
            return 0
        entries = self._by_owner.setdefault(record.owner, {})
        entry = entries.pop(environment.base.key, None) or _Entry(environment)
        entries[environment.base.key] = entry
        entry.latest = environment
        entry.jobs += 1
        return environment.base.size_bytes if entry.jobs == 1 else 0

    def remove(self, fx: Effects, record: JobRecord) -> None:
        environment = record.spec.env
        if not isinstance(environment, SharedEnvironment):
            return
        key = environment.base.key
        entries = self._by_owner[record.owner]
        entries[key].jobs -= 1
        if not entries[key].jobs:
            del entries[key]
            fx.delete(ENVIRONMENTS, key)
        if not entries:
            del self._by_owner[record.owner]

    def delete_unused(self, fx: Effects, rows: Rows) -> None:
        """Delete the bases without a job, which a repair or a merge of ledgers can leave behind."""
        used = {key for entries in self._by_owner.values() for key in entries}
        for key in sorted(rows.get(ENVIRONMENTS, {}).keys() - used):
            fx.delete(ENVIRONMENTS, key)


def _closest(entries: dict[str, _Entry], variables: Variables) -> tuple[int, _Entry]:
    """Find the recently used base that lacks the fewest bytes of an environment. Return those bytes and its entry."""
    wanted = set(variables)
    candidates = []
    for entry in islice(reversed(entries.values()), COMPARED_BASES_MAX):
        unshared_bytes = text_size(wanted.difference(entry.latest.base.variables))
        candidates.append((unshared_bytes, entry))
        if unshared_bytes < SHARED_BYTES_MIN // 2:
            break
    return min(candidates, key=lambda candidate: candidate[0])
