"""Mark the user volumes that a job must not create, such as the `external` volumes of a Compose file.

The mark is stored in labels, which all releases preserve. A job has only a few short labels, so each label lists the
hashes of several volume names.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

LABEL = "fofoca.external="
_HASHES_PER_LABEL = 6


def external_labels(names: Iterable[str]) -> list[str]:
    """Return the labels that mark the named volumes as external."""
    hashes = sorted({_hash(name) for name in names})
    starts = range(0, len(hashes), _HASHES_PER_LABEL)
    return [LABEL + ".".join(hashes[start : start + _HASHES_PER_LABEL]) for start in starts]


def is_external(name: str, labels: Iterable[str]) -> bool:
    """Return whether a job's labels mark a volume as external."""
    return any(_hash(name) in each.removeprefix(LABEL).split(".") for each in labels if each.startswith(LABEL))


def _hash(name: str) -> str:
    return blake2b(name.encode(), digest_size=3).hexdigest()
