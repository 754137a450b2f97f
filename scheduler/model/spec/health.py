"""The options of a task's health check, and their validation.

The node runs the checks, and scheduler/executor/task_health.py derives the task's health from their results.
"""

import enum
import math
import re
from collections.abc import Iterator

from msgspec.structs import asdict, replace

from scheduler.model.spec.files import Need
from scheduler.model.spec.part import Part, require

COMMAND_BYTES_MAX = 16_384
PORT_MAX = 65_535
PERIOD_S_MIN = 0.1
PERIOD_S_MAX = 86_400.0
COUNT_MAX = 1000
CHECKS = "checks"
"""The label in which a node advertises the kinds of checks that it supports."""

_PATH = re.compile(r"/[\x21-\x7e]{0,1023}")
_HOST = re.compile(r"[A-Za-z0-9.:\[\]_-]{0,253}")


class OnUnhealthy(enum.StrEnum):
    """The action to take when a task becomes unhealthy."""

    RESTART = "restart"
    REPORT = "report"


class HttpCheck(Part, frozen=True):
    """An HTTP GET check, which passes if the status is between `status_min` and `status_max`."""

    port: int
    path: str = "/"
    host: str = ""
    """The Host header. It defaults to the task's address."""
    status_min: int = 200
    status_max: int = 399


class Health(Part, frozen=True):
    """A periodic health check.

    Exactly one of `command`, `tcp` (a port that must accept connections) and `http` is set.
    """

    command: tuple[str, ...] = ()
    tcp: int = 0
    http: HttpCheck | None = None
    interval_s: float = 10.0
    timeout_s: float = 3.0
    start_period_s: float = 10.0
    failures_max: int = 3
    successes_min: int = 1
    unhealthy: OnUnhealthy = OnUnhealthy.RESTART

    @property
    def connects(self) -> bool:
        """Whether the check connects to the task rather than running a command inside it."""
        return not self.command


class ImageHealth(Part, frozen=True):
    """Overrides for the image's built-in health check. None keeps the image's value, and `off` disables all checks."""

    off: bool = False
    interval_s: float | None = None
    timeout_s: float | None = None
    start_period_s: float | None = None
    failures_max: int | None = None
    successes_min: int | None = None
    unhealthy: OnUnhealthy | None = None

    def apply_to(self, image_check: Health) -> Health:
        """Return the image's check with these overrides applied."""
        overrides = {name: value for name, value in asdict(self).items() if name != "off" and value is not None}
        return replace(image_check, **overrides)


def check(health: Health) -> None:
    kinds = [name for name in ("command", "tcp", "http") if getattr(health, name)]
    require(
        len(kinds) == 1, "life.health", " and ".join(kinds) or "nothing", "Set exactly one of command, tcp and http."
    )
    _check_command(health.command)
    require(0 <= health.tcp <= PORT_MAX, "life.health.tcp", health.tcp, "Use a port from 1 to 65535.")
    if health.http is not None:
        _check_http(health.http)
    for name in ("interval_s", "timeout_s"):
        value = getattr(health, name)
        valid = math.isfinite(value) and PERIOD_S_MIN <= value <= PERIOD_S_MAX
        require(valid, f"life.health.{name}", value, f"Use a duration from {PERIOD_S_MIN:g} seconds to one day.")
    start_s = health.start_period_s
    valid = math.isfinite(start_s) and 0 <= start_s <= PERIOD_S_MAX
    require(valid, "life.health.start_period_s", start_s, "Use a duration from 0 seconds to one day.")
    for name in ("failures_max", "successes_min"):
        value = getattr(health, name)
        require(1 <= value <= COUNT_MAX, f"life.health.{name}", value, f"Use a number from 1 to {COUNT_MAX}.")


def needs(health: Health) -> Iterator[Need]:
    yield CHECKS, "tcp" if health.connects else "command"


def _check_command(command: tuple[str, ...]) -> None:
    size = sum(len(word.encode()) for word in command)
    is_valid = size <= COMMAND_BYTES_MAX and not any("\0" in word for word in command)
    require(
        is_valid,
        "life.health.command",
        f"{size} bytes",
        f"The command must not contain NUL bytes or exceed {COMMAND_BYTES_MAX} bytes.",
    )
    require(
        not command or command[0], "life.health.command", list(command), "Give a command, followed by its arguments."
    )


def _check_http(http: HttpCheck) -> None:
    require(1 <= http.port <= PORT_MAX, "life.health.http.port", http.port, "Use a port from 1 to 65535.")
    expected = "Use a path such as /healthz, without spaces and with at most 1024 characters."
    require(_PATH.fullmatch(http.path), "life.health.http.path", http.path, expected)
    require(
        _HOST.fullmatch(http.host),
        "life.health.http.host",
        http.host,
        "Use a host name that is valid in a Host header.",
    )
    for name in ("status_min", "status_max"):
        value = getattr(http, name)
        require(100 <= value <= 599, f"life.health.http.{name}", value, "Use an HTTP status code from 100 to 599.")
    valid = http.status_min <= http.status_max
    require(
        valid,
        "life.health.http.status_max",
        http.status_max,
        f"The value must be at least status_min, which is {http.status_min}.",
    )
