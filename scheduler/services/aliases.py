"""Aliases of services within a Compose project. They are stored as labels, which all releases preserve."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

LABEL = "alias="
LENGTH_MAX = 63
"""Maximum length of a label, in characters."""


def labels_of(aliases: Iterable[str]) -> list[str]:
    """Encode a service's DNS aliases as job labels, joining as many with "/" as fit in each label."""
    labels: list[str] = []
    for alias in aliases:
        if labels and len(f"{labels[-1]}/{alias}") <= LENGTH_MAX:
            labels[-1] += f"/{alias}"
        else:
            labels.append(LABEL + alias)
    return labels


def aliases_of(labels: Iterable[str]) -> Iterator[str]:
    for label in labels:
        if label.startswith(LABEL):
            yield from label.removeprefix(LABEL).split("/")
