"""Detect a Dask shuffle whose tasks do not share its directory. It would silently lose rows.

Dask treats an executor as one machine, and by default shuffles through the files of a `partd.File`. Each call that
receives one leaves a marker in its directory, and first checks that it sees the markers of the finished calls.
"""

import os
from collections import OrderedDict
from dataclasses import dataclass, field

SHUFFLES_MAX = 256

_finished: OrderedDict[str, list[str]] = OrderedDict()
"""The markers of the finished calls, for the directories of the latest shuffles."""


@dataclass
class ShuffleDirectory:
    """One call's use of a shuffle's directory. The call receives the path, after `worker/loading.py` has checked it."""

    path: str
    marker: str = field(default_factory=lambda: os.urandom(8).hex())

    def reference(self) -> tuple[str, str, list[str]]:
        """Return the persistent ID, which has the call's own marker before those that it must find."""
        return "shuffle", self.path, [self.marker, *_finished.get(self.path, ())]

    def mark_finished(self, _future: object) -> None:
        _finished.setdefault(self.path, []).append(self.marker)
        if len(_finished) > SHUFFLES_MAX:
            _finished.popitem(last=False)
