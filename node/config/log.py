"""The `[log]` and `[events]` configuration sections."""

from dataclasses import dataclass

from node.config.section import Section, setting


@dataclass(frozen=True, kw_only=True)
class LoggingSection(Section, name="log", about="The agent's log, which is written to stderr."):
    level: str = setting("info", "Minimum level of logged events.", choices=("debug", "info", "warning", "error"))
    format: str = setting(
        "text", "Log format: human-readable text, or one JSON object per line.", choices=("text", "json")
    )


@dataclass(frozen=True, kw_only=True)
class EventsSection(Section, name="events", about="The events that the node stores (`fofoca events`)."):
    keep_s: float = setting(7 * 86_400.0, "How long events are kept.", low=60, high=10 * 366 * 86_400)
    count_max: int = setting(
        100_000,
        "Maximum number of stored job events. The oldest are deleted first. "
        "All other events share a separate limit of one fifth of this number.",
        trade_off="Each event uses about 300 bytes of disk.",
        low=1_000,
        high=100_000_000,
    )
