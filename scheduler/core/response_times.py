"""Track how long responses currently take, so that timeouts grow when the cluster or this node is overloaded.

A timeout that is shorter than the usual response time repeats or discards work that would have succeeded. That adds
load, which delays the responses further.
"""

from collections import deque
from statistics import median_low

SAMPLES = 5
LONGEST_FACTOR = 4.0
MEMORY_S = 30.0
"""The samples are discarded after this long without a response."""


class ResponseTimes:
    """The latest response times of one kind of request, from all peers.

    Their median ignores the occasional response that was late because a message was lost.
    """

    def __init__(self) -> None:
        self._took_s = deque([0.0] * SAMPLES, maxlen=SAMPLES)
        self._expires_s = 0.0

    def add(self, now: float, took_s: float) -> None:
        if now > self._expires_s:
            self._took_s.extend([0.0] * SAMPLES)
        self._took_s.append(took_s)
        self._expires_s = now + MEMORY_S

    def typical_s(self, now: float) -> float:
        """Return the median response time, or 0 if there are too few recent responses."""
        return median_low(self._took_s) if now <= self._expires_s else 0.0

    def longest_s(self, now: float) -> float:
        """Return how long a response can plausibly take at the current load."""
        return LONGEST_FACTOR * self.typical_s(now)
