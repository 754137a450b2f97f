"""Format a configuration as TOML."""

import dataclasses
from typing import Any

lazy import tomli_w

from node.config.agent import AgentConfig, all_sections


def to_tables(config: AgentConfig) -> dict[str, dict[str, Any]]:
    """Return the settings that differ from their defaults, by section and key."""
    tables = {}
    for section in all_sections():
        values = dataclasses.asdict(getattr(config, section.section))
        defaults = dataclasses.asdict(section())
        if changed := {name: value for name, value in values.items() if value != defaults[name]}:
            tables[section.section] = changed
    return tables


def to_toml(config: AgentConfig) -> str:
    """Return a configuration as TOML, omitting the settings that have their default value."""
    return tomli_w.dumps(to_tables(config))
