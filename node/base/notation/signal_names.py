"""Parse signals as users and images specify them, such as `SIGQUIT`, `quit` or `3`."""

from __future__ import annotations

import signal


def is_systemd_halt_signal(text: str) -> bool:
    """Return whether the text names systemd's halt signal, in the forms that images and Compose files use."""
    return text.strip().upper().removeprefix("SIG") in ("RTMIN+3", "37")


def signal_name(text: str) -> str:
    """Return the name that job specifications use for a signal, or "" if jobs cannot use the signal."""
    from scheduler.model.spec.life import SIGNALS  # slow to import

    word = text.strip().upper().removeprefix("SIG")
    return next((name for name in SIGNALS if word in (name, str(signal.Signals[f"SIG{name}"].value))), "")
