"""Find the random generators that more than one call receives. `worker/generators.py` fails the calls that draw."""

from __future__ import annotations

import threading

REMEMBERED_MAX = 1024

_lock = threading.Lock()
_sent: dict[int, object] = {}
"""The latest generators that any executor has sent, by identity. Those of NumPy do not support weak references."""


def mark_sent(generators: dict[int, object], call_count: int = 1) -> set[int]:
    """Record the generators in the pickles of some calls, and return the keys of those that are shared.

    A generator counts as shared even if its state has changed, because the client's draws overlap with a call's.
    """
    if not generators:
        return set()
    with _lock:
        is_shared = len(generators) < call_count
        shared = {key for key in generators if is_shared or key in _sent}
        _sent.update(generators)
        while len(_sent) > REMEMBERED_MAX:
            del _sent[next(iter(_sent))]
    return shared
