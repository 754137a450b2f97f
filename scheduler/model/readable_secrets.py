"""Mark the secrets that every user in a container may read, as Compose's default mode 0444 allows.

The mark is one label, which all releases preserve. It holds a bit for each secret and a hash of the secrets' names.
If an update replaces the list of secrets, the hash no longer matches, and all secrets are private again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from hashlib import blake2b

LABEL = "fofoca.readable="


def readable_label(names: Sequence[str], readable: Collection[str]) -> str:
    """Return the label for a job whose secrets are `names`, in the order of its spec."""
    mask = sum(1 << position for position, name in enumerate(names) if name in readable)
    return f"{_prefix(names)}{mask:x}"


def readable_secrets(names: Sequence[str], labels: Iterable[str]) -> list[str]:
    """Return the secrets among `names` that the job's labels mark as readable."""
    prefix = _prefix(names)
    digits = next((each.removeprefix(prefix) for each in labels if each.startswith(prefix)), "")
    mask = int(digits, 16) if digits and not digits.strip("0123456789abcdef") else 0
    return [name for position, name in enumerate(names) if mask >> position & 1]


def _prefix(names: Sequence[str]) -> str:
    return f"{LABEL}{blake2b('/'.join(names).encode(), digest_size=8).hexdigest()}."
