"""Format a configuration as TOML, and generate the configuration reference in docs/reference/configuration.md."""

import dataclasses
import json
from typing import Any

lazy import tomli_w

from node.config.agent import AgentConfig, all_sections
from node.config.section import declaration_of, describe_bounds, describe_type, fields_of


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


def document() -> str:
    lines = [
        "# Agent configuration",
        "",
        "`fofoca agent --config FILE` reads a TOML file. Every setting has a default, and an empty file gives a",
        "standalone node on loopback. The agent rejects unknown settings and invalid values at startup. Write sizes as",
        "bytes or as `64M` or `1.5G` (powers of 1024), durations as seconds or as `500ms`, `30s`, `5m` or `1h`, and",
        "CPU amounts as millicores or as a string such as `1.5` (cores) or `250m`.",
    ]
    for section in all_sections():
        lines += ["", f"## [{section.section}]", "", section.about, ""]
        lines += ["| setting | type and range | default | description |", "|---|---|---|---|"]
        lines += [_table_row(entry, kind) for entry, kind in fields_of(section)]
    return "\n".join(lines) + "\n"


def _table_row(entry: Any, kind: Any) -> str:
    declaration = declaration_of(entry)
    bound = describe_bounds(declaration) or declaration.expected
    kind_and_bound = describe_type(entry.name, kind) + (f": {bound}" if bound else "")
    default = declaration.unset or f"`{json.dumps(entry.default)}`"
    if declaration.trade_off:
        meaning = f"{declaration.meaning} *{declaration.trade_off}*"
    else:
        meaning = declaration.meaning
    cells = (f"`{entry.name}`", kind_and_bound, default, meaning)
    escaped_cells = [cell.replace("|", r"\|") for cell in cells]
    return f"| {' | '.join(escaped_cells)} |"


if __name__ == "__main__":
    print(document(), end="")
