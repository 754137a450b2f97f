"""Parses signals as people and images write them: `SIGQUIT`, `quit` or `3`."""

from __future__ import annotations

import signal


def is_systemd_halt_signal(text: str) -> bool:
    """Whether it is the signal that halts systemd, as images and Compose files write it."""
    return text.strip().upper().removeprefix("SIG") in ("RTMIN+3", "37")


def signal_name(text: str) -> str:
    """Return the signal's name as jobs have it; "" for a signal that jobs can't name."""
    from scheduler.model.spec.life import SIGNALS  # its import takes longer than most commands run

    word = text.strip().upper().removeprefix("SIG")
    return next((name for name in SIGNALS if word in (name, str(signal.Signals[f"SIG{name}"].value))), "")
