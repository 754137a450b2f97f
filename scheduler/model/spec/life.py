"""A task's lifecycle options: restart policy, backoff, health check and signals."""

import enum
import math

from scheduler.model.spec import health
from scheduler.model.spec.health import Health, ImageHealth
from scheduler.model.spec.part import Part, require

BACKOFF_MAX_S = 86_400.0
WARN_MAX_S = 604_800.0
SIGNALS = ("TERM", "INT", "QUIT", "HUP", "ABRT", "USR1", "USR2", "ALRM", "WINCH", "URG", "XCPU", "CONT")
"""The allowed stop and warning signals. KILL always follows a stop signal, so it is not listed."""


class Restart(enum.StrEnum):
    """The restart policy of a service. A task that failed to start, or whose node failed, is always restarted."""

    ALWAYS = "always"
    ON_FAILURE = "on-failure"
    NEVER = "never"


class Life(Part, frozen=True):
    """A task's lifecycle options.

    The restart delay doubles from `backoff_s` up to `backoff_max_s`, where 0 selects the cluster's setting. Standard
    input is empty unless `terminal` or `stdin_open` is set. With the latter, an exec session can provide it.
    """

    restart: Restart = Restart.ALWAYS
    backoff_s: float = 0.0
    backoff_max_s: float = 0.0
    health: Health | None = None
    stop_signal: str = ""
    """The signal that stops the task. It defaults to the image's stop signal, or TERM."""
    warn_signal: str = ""
    """The signal to send `warn_s` seconds before the time limit, if any."""
    warn_s: float = 0.0
    warn_alone: bool = False
    """Whether only the main process receives the warning signal, and not its children."""
    init: bool = False
    """Whether an init process, rather than the command, is PID 1 of the container."""
    terminal: bool = False
    stdin_open: bool = False
    image_health: ImageHealth | None = None
    systemd: bool = False
    """Whether the command executes systemd although it has a different name."""
    retry_exit_code: int = 0
    """The only exit code for which `retries` applies, or 0 for all. A task that was killed is always retried."""

    def should_retry(self, exit_code: int | None) -> bool:
        """Return whether `retries` applies to a command that has exited by itself. Codes above 128 are signals."""
        return not self.retry_exit_code or exit_code in (None, self.retry_exit_code) or (exit_code or 0) > 128

    def should_restart(self, success: bool) -> bool:
        """Return whether the restart policy restarts a service whose process exited, successfully or not."""
        return self.restart is Restart.ALWAYS or (self.restart is Restart.ON_FAILURE and not success)

    def restart_delay_s(self, tries: int, first_s: float, longest_s: float) -> float:
        """Return the restart delay after `tries` attempts.

        `first_s` and `longest_s` apply if the job sets no bounds.
        """
        first_s = self.backoff_s or first_s
        longest_s = max(first_s, self.backoff_max_s or longest_s)
        doublings = min(tries, 30)  # An unbounded exponent would overflow the float.
        return min(first_s * 2.0**doublings, longest_s)


def check(life: Life) -> None:
    for name, value in (("backoff_s", life.backoff_s), ("backoff_max_s", life.backoff_max_s)):
        valid = math.isfinite(value) and 0 <= value <= BACKOFF_MAX_S
        require(valid, f"life.{name}", value, "Use a duration of up to one day, or 0 for the cluster's setting.")
    ordered = not life.backoff_max_s or life.backoff_s <= life.backoff_max_s
    require(ordered, "life.backoff_max_s", life.backoff_max_s, "The value must be at least life.backoff_s.")
    if life.health is not None:
        health.check(life.health)
    if life.image_health is not None:
        # The spec does not contain the image's check, so validate the overrides on a placeholder.
        placeholder = Health(command=("true",))
        health.check(life.image_health.apply_to(placeholder))
    require(0 <= life.retry_exit_code <= 128, "life.retry_exit_code", life.retry_exit_code, "Use 1 to 128, or 0.")
    _check_signals(life)


def _check_signals(life: Life) -> None:
    expected = f"Use one of: {', '.join(SIGNALS)}."
    for name, value in (("stop_signal", life.stop_signal), ("warn_signal", life.warn_signal)):
        require(not value or value in SIGNALS, f"life.{name}", value, expected)
    valid = math.isfinite(life.warn_s) and 0 <= life.warn_s <= WARN_MAX_S
    require(valid, "life.warn_s", life.warn_s, "Use a duration from 0 seconds to one week.")
    require(
        bool(life.warn_signal) == (life.warn_s > 0),
        "life.warn_s",
        life.warn_s,
        "Set life.warn_signal together with a positive life.warn_s, or set neither.",
    )
    require(
        life.warn_signal or not life.warn_alone,
        "life.warn_alone",
        life.warn_alone,
        "This option requires life.warn_signal.",
    )
