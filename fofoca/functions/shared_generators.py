"""Find the random generators that more than one call receives. `worker/generators.py` fails the calls that draw."""

import threading

REMEMBERED_MAX = 1024

_lock = threading.Lock()
_sent: dict[int, object] = {}
"""The latest generators that any executor has sent, by identity. Those of NumPy do not support weak references."""


def mark_sent(generators: dict[int, object]) -> set[int]:
    """Record the generators in the pickle of a call, and return the keys of those that are shared.

    A generator counts as shared even if its state has changed, because the client's draws overlap with a call's.
    """
    if not generators:
        return set()
    with _lock:
        shared = generators.keys() & _sent.keys()
        _sent.update(generators)
        while len(_sent) > REMEMBERED_MAX:
            del _sent[next(iter(_sent))]
    return shared


def mark_map_sent(of_function: dict[int, object], of_arguments: dict[int, object], call_count: int) -> set[int]:
    """Like `mark_sent`. The calls of a map share its function, and any arguments of which there are too few."""
    shared = mark_sent(of_function | of_arguments)
    shared.update(of_function if call_count > 1 else ())
    shared.update(of_arguments if len(of_arguments) < call_count else ())
    return shared
