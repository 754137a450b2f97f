"""Serve all routes that Caddy accepts. Caddy itself rejects a whole configuration for one bad route."""

import hashlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from node.features.ingress.caddy_config import Entry
from node.features.ingress.caddy_process import ConfigRejected
from node.host.durable_file import ensure_content, read_text_or_empty

RETRY_S = 300.0
"""The cause of a rejection can be temporary, such as a full disk. A rejected trial does not affect clients."""
Load = Callable[[Sequence[Entry]], None]


class RouteLoader:
    """Finds the rejected entries by bisection.

    `accepted_file` lists the digests of the served entries. Each trial includes them, so that they remain available.
    """

    def __init__(self, accepted_file: Path) -> None:
        self._accepted_file = accepted_file
        self._rejected: dict[Entry, str] = {}
        self._retry_s = 0.0

    def load(self, entries: Sequence[Entry], load: Load) -> dict[Entry, str]:
        """Load as many entries as possible, and return the reasons for the others. This call blocks.

        Raises the errors of `load`. ConfigRejected means that no entry is the cause.
        """
        if time.monotonic() >= self._retry_s:
            self._rejected = {}
            self._retry_s = time.monotonic() + RETRY_S
        self._rejected = {entry: self._rejected[entry] for entry in entries if entry in self._rejected}
        candidates = [entry for entry in entries if entry not in self._rejected]
        try:
            load(candidates)
        except ConfigRejected:
            self._bisect(candidates, load)
        ensure_content(
            self._accepted_file, " ".join(_digest(entry) for entry in entries if entry not in self._rejected)
        )
        return self._rejected

    def _bisect(self, entries: Sequence[Entry], load: Load) -> None:
        digests = set(read_text_or_empty(self._accepted_file).split())
        served = {entry for entry in entries if _digest(entry) in digests}
        try:
            load([entry for entry in entries if entry in served])
        except ConfigRejected:  # The settings or Caddy's version have changed.
            served = set()
            load([])
        groups = [[entry for entry in entries if entry not in served]]
        while groups:
            group = groups.pop()
            trial = served.union(group)
            try:
                load([entry for entry in entries if entry in trial])
            except ConfigRejected as error:
                if len(group) > 1:
                    middle = len(group) // 2
                    groups += [group[middle:], group[:middle]]
                else:
                    self._rejected |= dict.fromkeys(group, str(error))
            else:
                served = trial


def _digest(entry: Entry) -> str:
    return hashlib.sha256(msgspec.json.encode(entry)).hexdigest()[:16]
