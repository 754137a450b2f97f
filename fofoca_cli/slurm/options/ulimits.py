"""Pass the soft resource limits (`ulimit`) of the submitting process on to a job or a step, as `--propagate` does.

ulimits.c applies them. The hard limits on the node always cap the values.
"""

import sys
from collections.abc import Mapping
lazy import resource

from node.base.errors import InvalidValue

VARIABLE = "FOFOCA_ULIMITS"
LOGIN_VARIABLE = "FOFOCA_LOGIN_ULIMITS"
"""The further limits that a job inherits if its node uses the login profile."""
NAMES = {
    "AS": 9, "CORE": 4, "CPU": 0, "DATA": 2, "FSIZE": 1, "MEMLOCK": 8, "NOFILE": 7, "NPROC": 6, "RSS": 5, "STACK": 3,
}  # fmt: skip
"""Linux's number of each limit."""
_LOGIN_DEFAULTS = {"CORE": (0,), "MEMLOCK": (64 << 10, 8 << 20), "NOFILE": (1024,), "STACK": (8 << 20,)}
"""The limits that a job inherits without --propagate, unless they have one of these default values.

Only jobs with the login profile inherit the other limits too, as Slurm's jobs do.
"""


def current_limits() -> dict[str, int]:
    """Return this process's soft limits. -1 means unlimited."""
    if sys.platform != "linux":  # Its limits would be wrong in the job.
        return {}
    limits = {name: resource.getrlimit(number)[0] for name, number in NAMES.items()}
    return {name: -1 if limit == resource.RLIM_INFINITY else limit for name, limit in limits.items()}


def parse_names(text: str, option: str) -> list[str]:
    """Return the limits that a list such as `STACK,CPU`, ALL or NONE selects. Raises InvalidValue."""
    words = [word.strip().removeprefix("RLIMIT_") for word in text.upper().split(",")]
    if not {*NAMES, "ALL", "NONE"}.issuperset(words):
        raise InvalidValue(option, text, f"Use ALL, NONE, or some of {', '.join(NAMES)}.")
    return [name for name in NAMES if name in words or "ALL" in words]


def encode_limits(limits: Mapping[str, int], propagate: str | None) -> str:
    """Encode the limits that the value of --propagate selects. Raises InvalidValue for an unknown name."""
    if propagate is None:
        names = [name for name, defaults in _LOGIN_DEFAULTS.items() if limits.get(name) not in defaults]
    else:
        names = parse_names(propagate or "ALL", "propagate")
    selected = (name for name in limits if name in names)
    return ",".join(f"{NAMES[name]}:{limits[name]}" for name in selected)


def variables(limits: Mapping[str, int], propagate: str | None) -> dict[str, str]:
    """Return the variables that pass limits to a job. Raises InvalidValue for an unknown name in --propagate."""
    login_limits = {name: value for name, value in limits.items() if name not in _LOGIN_DEFAULTS and propagate is None}
    encoded = {VARIABLE: encode_limits(limits, propagate), LOGIN_VARIABLE: encode_limits(login_limits, "ALL")}
    return {name: text for name, text in encoded.items() if text}
