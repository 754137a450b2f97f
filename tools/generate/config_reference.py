"""Generate docs/reference/configuration.md from the declarations of the settings."""

import json
from typing import Any

from node.config.agent import all_sections
from node.config.section import declaration_of, describe_bounds, describe_type, fields_of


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
