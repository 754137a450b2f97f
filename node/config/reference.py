"""Format a configuration as TOML, and generate the configuration reference in docs/reference/configuration.md."""

from __future__ import annotations

import dataclasses
from typing import Any

from node.config.agent import AgentConfig, all_sections
from node.config.section import TERMS, declaration_of, describe_bounds, describe_type, documented, fields_of


def to_toml(config: AgentConfig) -> str:
    """Return a configuration as TOML, omitting the settings that have their default value."""
    lines: list[str] = []
    for section in all_sections():
        values = getattr(config, section.section)
        defaults = section()
        changed = [
            entry.name
            for entry in dataclasses.fields(section)
            if getattr(values, entry.name) != getattr(defaults, entry.name)
        ]
        if changed:
            lines += [f"[{section.section}]", *(f"{name} = {_toml(getattr(values, name))}" for name in changed), ""]
    return "\n".join(lines)


def document() -> str:
    lines = [
        "# Agent configuration",
        "",
        "`fofoca agent --config FILE` reads a TOML file. Every setting has a default, and an empty file gives a",
        "standalone node on loopback. The agent rejects unknown settings and invalid values at startup. Write sizes as",
        "bytes or as `64M` or `1.5G` (powers of 1024), durations as seconds or as `500ms`, `30s`, `5m` or `1h`, and",
        "CPU amounts as millicores or as a string such as `1.5` (cores) or `250m`.",
        "",
        f"Older names also work: {', '.join(f'`{old}` for `{new}`' for old, new in TERMS.items())}.",
    ]
    for section in all_sections():
        lines += ["", f"## [{documented(section.section)}]", "", section.about, ""]
        lines += ["| setting | type and range | default | description |", "|---|---|---|---|"]
        lines += [_table_row(entry, kind) for entry, kind in fields_of(section)]
    return "\n".join(lines) + "\n"


def _table_row(entry: Any, kind: Any) -> str:
    declaration = declaration_of(entry)
    bound = describe_bounds(declaration) or declaration.expected
    kind_and_bound = describe_type(entry.name, kind) + (f": {bound}" if bound else "")
    default = declaration.unset or f"`{_toml(entry.default)}`"
    if declaration.trade_off:
        meaning = f"{declaration.meaning} *{declaration.trade_off}*"
    else:
        meaning = declaration.meaning
    cells = (f"`{documented(entry.name)}`", kind_and_bound, default, meaning)
    escaped_cells = [cell.replace("|", r"\|") for cell in cells]
    return f"| {' | '.join(escaped_cells)} |"


def _toml(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        escaped = value.replace("\\", "\\\\").replace('"', '\\"')
        return '"' + "".join(c if c.isprintable() else f"\\u{ord(c):04X}" for c in escaped) + '"'
    if isinstance(value, tuple):
        return "[" + ", ".join(_toml(item) for item in value) + "]"
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{_toml(key)} = {_toml(item)}" for key, item in value.items()) + " }"
    return str(value)


if __name__ == "__main__":
    print(document(), end="")
