"""Estimate the share of a plan that is done. The number of replays is not known in advance."""

from collections.abc import Callable

Progress = Callable[[str], None]


class Meter:
    """Reports each step, preceded by the share that is done."""

    def __init__(self, on_step: Progress = lambda _text: None, on_share: Callable[[float], None] | None = None) -> None:
        self._on_step = on_step
        self._on_share = on_share
        self._share = 0.0
        self._stage_end = 0.0
        self._steps = 1

    def begin_stage(self, end: float, steps: int) -> None:
        """Start a stage that ends at the share `end`, and that typically has the given number of steps."""
        self._share = self._stage_end
        self._stage_end = end
        self._steps = steps

    def step(self, text: str) -> None:
        if self._on_share is not None:
            self._on_share(self._share)
        self._on_step(text)
        self._share += (self._stage_end - self._share) / max(2, self._steps)
        self._steps -= 1
