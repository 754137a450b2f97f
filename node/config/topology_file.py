"""Derive a node's topology labels from Slurm's topology.conf."""

import re
import shlex
from pathlib import Path

from node.base.errors import InvalidConfig, InvalidValue
from node.base.notation.host_lists import expand_hosts
from scheduler.model.spec.gang import SWITCH

SETTING = "node.topology_file"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,62}")
_KEYS = frozenset({"switchname", "nodes", "switches", "linkspeed"})


def read_topology_labels(path: str, node: str) -> dict[str, str]:
    """Return the label `switch` with a node's leaf switch, and `switch2`, `switch3` ... with the switches above it.

    The result is empty if the file does not list the node. Raises InvalidConfig if the file cannot be read or parsed.
    """
    try:
        text = Path(path).read_text(encoding="utf-8-sig", errors="replace")
    except OSError as error:
        raise InvalidConfig(SETTING, path, f"The file cannot be read: {error.strerror}.") from None
    switch_of: dict[str, dict[str, str]] = {"nodes": {}, "switches": {}}
    without_comments = re.sub(r"#.*", "", text)
    without_continuations = re.sub(r"\\[ \t]*\n", "", without_comments)
    for line in without_continuations.splitlines():
        try:
            fields = _parse_line(line)
            for kind, parents in switch_of.items():
                if kind in fields:
                    for child in expand_hosts(fields[kind]):
                        parents.setdefault(child, fields["switchname"])
        except ValueError, InvalidValue:
            expected = f"Expected `SwitchName=NAME Nodes=LIST` or `SwitchName=NAME Switches=LIST`, not {line[:80]!r}."
            raise InvalidConfig(SETTING, path, expected) from None
    labels: dict[str, str] = {}
    switch = switch_of["nodes"].get(node)
    while switch is not None and switch not in labels.values():
        level = len(labels) + 1
        label = SWITCH if level == 1 else f"{SWITCH}{level}"
        labels[label] = switch
        switch = switch_of["switches"].get(switch)
    return labels


def _parse_line(line: str) -> dict[str, str]:
    """Return a line's values by lowercase key. Raises ValueError if it is neither empty nor a switch definition."""
    pairs = [word.split("=", 1) for word in shlex.split(re.sub(r"\s*=\s*", "=", line))]
    fields = {key.lower(): value for key, value in pairs}
    if fields and not (_KEYS.issuperset(fields) and _NAME.fullmatch(fields.get("switchname", ""))):
        raise ValueError(line)
    return fields
