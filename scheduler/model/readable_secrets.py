"""Mark the secrets that every user in a container or a group may read, as Compose's `mode` and `gid` allow.

Each mark is one label, which all releases preserve. It holds a bit for each secret and a hash of the secrets' names.
If an update replaces the list of secrets, the hash no longer matches, and all secrets are private again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b

from scheduler.model.spec.files import USER_ID_MAX

LABEL, GROUP_LABEL = "fofoca.readable=", "fofoca.group="


def readable_label(names: Sequence[str], readable: Collection[str]) -> str:
    """Return the label for a job whose secrets are `names`, in the order of its spec."""
    return f"{_prefix(LABEL, names)}{_mask(names, readable)}"


def readable_secrets(names: Sequence[str], labels: Iterable[str]) -> list[str]:
    """Return the secrets among `names` that the job's labels mark as readable."""
    return _selected(names, next(_marks(LABEL, names, labels), ""))


def group_labels(names: Sequence[str], groups: Mapping[str, int]) -> list[str]:
    """Return one label for each group ID. `groups` has the IDs by the names of the secrets."""
    return [
        f"{_prefix(GROUP_LABEL, names)}{gid}.{_mask(names, [name for name in groups if groups[name] == gid])}"
        for gid in sorted(set(groups.values()))
    ]


def secret_groups(names: Sequence[str], labels: Iterable[str]) -> dict[str, int]:
    """Return the ID of the group that may read each secret, for the secrets that have one."""
    marks = (each.partition(".") for each in _marks(GROUP_LABEL, names, labels))
    valid = ((int(gid), mask) for gid, _, mask in marks if gid.isdecimal() and int(gid) <= USER_ID_MAX)
    return {name: gid for gid, mask in valid for name in _selected(names, mask)}


def _marks(label: str, names: Sequence[str], labels: Iterable[str]) -> Iterator[str]:
    prefix = _prefix(label, names)
    return (each.removeprefix(prefix) for each in labels if each.startswith(prefix))


def _mask(names: Sequence[str], selected: Collection[str]) -> str:
    return f"{sum(1 << position for position, name in enumerate(names) if name in selected):x}"


def _selected(names: Sequence[str], digits: str) -> list[str]:
    mask = int(digits, 16) if digits and not digits.strip("0123456789abcdef") else 0
    return [name for position, name in enumerate(names) if mask >> position & 1]


def _prefix(label: str, names: Sequence[str]) -> str:
    return f"{label}{blake2b('/'.join(names).encode(), digest_size=8).hexdigest()}."
