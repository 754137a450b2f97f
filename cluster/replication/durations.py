"""Measure how long conditions have held."""

from collections.abc import Iterable


class DurationTracker:
    """Tracks how long a condition has held for each key."""

    def __init__(self) -> None:
        self._since_s: dict[str, float] = {}

    def update(self, now_s: float, keys: Iterable[str]) -> dict[str, float]:
        """Set the keys for which the condition holds now, and return each one's duration, which is always positive."""
        self._since_s = {key: self._since_s.get(key, now_s) for key in keys}
        return {key: now_s - since_s + 0.001 for key, since_s in self._since_s.items()}

    def held_s(self, now_s: float, key: str, *, holds: bool) -> float:
        """Track a single key, and return its duration, or 0 if the condition does not hold."""
        return self.update(now_s, [key] if holds else []).get(key, 0.0)
