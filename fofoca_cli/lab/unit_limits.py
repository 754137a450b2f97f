"""Give a lab node the resource limits that the agent's systemd unit gives a real host.

This module imports only the standard library, because every node's host process loads it.
"""

import re
import resource
from pathlib import Path

UNIT = Path(__file__).parents[2] / "node" / "peers" / "joining" / "fofoca.service"
SYSTEMD_DEFAULTS = {"NOFILE": "1024:524288", "MEMLOCK": "8388608", "STACK": "8388608:infinity", "CORE": "0:infinity"}
"""The limits of a service whose unit does not set them."""


def read(unit: Path = UNIT) -> dict[int, tuple[int, int]]:
    """Return the soft and the hard limit of each resource, by its number in the `resource` module."""
    unit_settings = dict(re.findall(r"^Limit([A-Z]+)=(\S+)$", unit.read_text(), re.MULTILINE))
    settings = {**SYSTEMD_DEFAULTS, **unit_settings}
    limits = {}
    for name, setting in settings.items():
        values = [_parse_limit(text) for text in setting.split(":")]  # SOFT:HARD, or one value for both
        limits[getattr(resource, f"RLIMIT_{name}")] = (values[0], values[-1])
    return limits


def _parse_limit(text: str) -> int:
    return resource.RLIM_INFINITY if text == "infinity" else int(text)


def apply(unit: Path = UNIT) -> None:
    """Set this process's limits. Like systemd, use the closest value if the hard limit cannot be raised."""
    for number, limits in read(unit).items():
        try:
            resource.setrlimit(number, limits)
        except ValueError:
            _, ceiling = resource.getrlimit(number)
            soft, hard = limits
            resource.setrlimit(number, (_capped(soft, ceiling), _capped(hard, ceiling)))


def _capped(limit: int, ceiling: int) -> int:
    return ceiling if limit == resource.RLIM_INFINITY else min(limit, ceiling)
