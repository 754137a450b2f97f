"""Parse signals as users and images specify them, such as `SIGQUIT`, `quit` or `3`."""

from fofoca.job_syntax import normalize_signal
lazy from scheduler.model.spec.life import SIGNALS


def is_systemd_halt_signal(text: str) -> bool:
    """Return whether the text names systemd's halt signal, in the forms that images and Compose files use."""
    return normalize_signal(text) in ("RTMIN+3", "37")


def signal_name(text: str) -> str:
    """Return the name that job specifications use for a signal, or "" if jobs cannot use the signal."""
    name = normalize_signal(text)
    return name if name in SIGNALS else ""
