"""Tests that docs/internals/gossip.md matches the code's states and messages."""

import typing
from pathlib import Path

import msgspec

from cluster.gossip import wire
from cluster.gossip.membership import TRANSITIONS

TEXT = (Path(__file__).parents[2] / "docs/internals/gossip.md").read_text()


def state_diagram() -> list[str]:
    """Return the transition table as the lines of a Mermaid diagram."""
    return [
        f"    {'[*]' if old is None else old.name.lower()} --> {'[*]' if new is None else new.name.lower()}: {reason}"
        for (old, new), reason in TRANSITIONS.items()
    ]


def message_rows() -> list[str]:
    """Return one table row per message, with its tag, name and ordered fields."""
    kinds = {*typing.get_args(wire.Datagram.__value__), *typing.get_args(wire.Frame.__value__)}
    rows = [
        (info.tag, f"| {info.tag} | {kind.__name__} | {', '.join(field.name for field in info.fields)} |")
        for kind in kinds
        if isinstance(info := msgspec.inspect.type_info(kind), msgspec.inspect.StructType)
    ]
    return [row for _, row in sorted(rows)]  # type: ignore[type-var]


def test_state_diagram_matches_transition_table() -> None:
    assert "\n".join(state_diagram()) in TEXT, "\n".join(state_diagram())


def test_every_message_is_documented_with_its_fields() -> None:
    for row in message_rows():
        assert row in TEXT, row
