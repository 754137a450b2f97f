"""The `[hooks]` configuration section: the operator's prolog, epilog and node health check."""

from dataclasses import dataclass

from node.config.section import Section, setting


@dataclass(frozen=True, kw_only=True)
class HooksSection(
    Section,
    name="hooks",
    about="Programs that the agent runs on the host with its own privileges. A failure drains the node.",
):
    prolog: str | None = setting(
        None,
        "A program that runs before each batch task. If it fails, the task runs on another node.",
        trade_off="Short array tasks start more slowly, because they are no longer started in ranges.",
        unset="no prolog",
        pattern=r"/.+",
        expected="an absolute path",
    )
    epilog: str | None = setting(
        None,
        "A program that runs after each batch task, before the task's resources are released.",
        trade_off="Short array tasks start more slowly, because they are no longer started in ranges.",
        unset="no epilog",
        pattern=r"/.+",
        expected="an absolute path",
    )
    health_check: str | None = setting(
        None,
        "A program that checks the node when the agent starts, and periodically after that.",
        unset="no health check",
        pattern=r"/.+",
        expected="an absolute path",
    )
    health_check_interval_s: float = setting(300.0, "The pause between two health checks.", low=1, high=86_400)
    timeout_s: float = setting(
        60.0, "The time after which a hook is killed and counts as failed.", low=0.1, high=86_400
    )
