"""Parses the YAML of one Compose file, within limits on depth and on the expansion of aliases."""

from functools import lru_cache
from typing import Any, NamedTuple

import yaml

from scheduler.text_encoding import DEPTH_MAX, TOO_DEEP, BadText

RESET = "!reset"
OVERRIDE = "!override"
VALUES_MAX = 100_000
CHARACTERS_MAX = 4 << 20
_STANDARD = "tag:yaml.org,2002:"


class Size(NamedTuple):
    """The size of a document. Every key, scalar, list and table counts as one value."""

    values: int
    characters: int

    def plus(self, other: Size) -> Size:
        return Size(self.values + other.values, self.characters + other.characters)

    def excess(self) -> str:
        """Describe the limit that this size exceeds, or return an empty string."""
        if self.values > VALUES_MAX:
            return f"more than {VALUES_MAX:,} values, which is the limit"
        if self.characters > CHARACTERS_MAX:
            return f"more than {CHARACTERS_MAX:,} characters, which is the limit"
        return ""


class TaggedTable(dict[Any, Any]):
    """A YAML mapping that records the merge tags of its values."""

    replaced: frozenset[str] = frozenset()
    """The keys tagged `!reset` or `!override`, whose values are not merged with those of the base file or service."""


class _Measurement(NamedTuple):
    size: Size
    depth: int


class _StringLoader(yaml.SafeLoader):
    """A YAML loader that reads scalars as strings and rejects duplicate keys.

    An alias shares its anchor's node, so a small file can describe a huge document. The loader therefore measures each
    node as if its aliases were expanded, and stops at the limits before any value is constructed.
    """

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.size = Size(values=0, characters=0)
        self._level = 0
        self._measured: dict[yaml.Node, _Measurement] = {}
        """The expanded size and the depth of each complete node."""

    def compose_node(self, parent: yaml.Node | None, index: Any) -> yaml.Node:
        event = self.peek_event()  # type: ignore[no-untyped-call]
        before = self.size
        is_collection = isinstance(event, yaml.CollectionStartEvent)
        own_depth = 1 if is_collection else 0
        self._level += own_depth
        self._check(event, depth=0)
        node = super().compose_node(parent, index)
        assert node is not None
        self._level -= own_depth
        if isinstance(event, yaml.ScalarEvent) and "\0" in event.value:
            raise _error(event, "a value contains a NUL character, which no path, argument or variable can hold")
        if not isinstance(event, yaml.AliasEvent):
            self.size = self.size.plus(Size(values=1, characters=0 if is_collection else len(node.value)))
            node_size = Size(self.size.values - before.values, self.size.characters - before.characters)
            child_depth = max((self._measured[child].depth for child in _children(node)), default=0)
            self._measured[node] = _Measurement(node_size, child_depth + own_depth)
        elif node in self._measured:
            self.size = self.size.plus(self._measured[node].size)
        else:
            raise _error(event, f"the alias *{event.anchor} is inside its own anchor")
        self._check(event, self._measured[node].depth)
        return node

    def _check(self, event: yaml.Event, depth: int) -> None:
        if self._level + depth > DEPTH_MAX:
            raise _error(event, f"the document {TOO_DEEP}")
        if excess := self.size.excess():
            raise _error(event, f"with its aliases expanded, the document has {excess}")

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        names: set[str] = set()
        for name in (key.value for key, _ in node.value if isinstance(key, yaml.ScalarNode) and key.value != "<<"):
            if name in names:
                raise yaml.constructor.ConstructorError(None, None, f"duplicate key {name!r}", node.start_mark)
            names.add(name)
        table = TaggedTable(super().construct_mapping(node, deep))
        tags = {key.value: value.tag for key, value in node.value if value.tag in (RESET, OVERRIDE)}
        table.replaced = frozenset(tags)
        for name, tag in tags.items():
            if tag == RESET:
                table.pop(name, None)
        return table

    def construct_plain(self, node: yaml.Node) -> Any:
        if isinstance(node, yaml.MappingNode):
            return self.construct_mapping(node, deep=True)
        if not isinstance(node, yaml.SequenceNode):
            return node.value
        return self.construct_sequence(node, deep=True)


for _tag in (RESET, OVERRIDE, *(_STANDARD + name for name in ("map", "int", "float", "bool", "timestamp"))):
    _StringLoader.add_constructor(_tag, _StringLoader.construct_plain)
for _tag in ("binary", "omap", "pairs", "set"):
    del _StringLoader.yaml_constructors[_STANDARD + _tag]  # add_constructor has given this class its own table
_StringLoader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag.endswith((":merge", ":null"))]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}


def _children(node: yaml.Node) -> list[yaml.Node]:
    if isinstance(node, yaml.MappingNode):
        return [child for pair in node.value for child in pair]
    return node.value if isinstance(node, yaml.SequenceNode) else []


def _error(event: Any, problem: str) -> yaml.YAMLError:
    return yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)


@lru_cache(maxsize=128)
def parse_yaml(text: str) -> tuple[Any, Size]:
    """Return a document and its expanded size. Raises BadText.

    A deploy reads the file once for each service, so the result is cached. Callers must not modify it.
    """
    try:
        loader = _StringLoader(text)
        return loader.get_single_data(), loader.size
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise BadText(f"line {line}: YAML does not allow the character {text[error.position]!r}") from None
    except yaml.MarkedYAMLError as error:
        line_text = f"line {error.problem_mark.line + 1}: " if error.problem_mark else ""
        raise BadText(f"{line_text}{error.problem}") from None


def size_of(value: Any) -> Size:
    """Return the size of a parsed value."""
    if not isinstance(value, dict | list):
        return Size(1, len(value or ""))
    children = [*value, *value.values()] if isinstance(value, dict) else value
    sizes = [size_of(child) for child in children]
    return Size(1 + sum(size.values for size in sizes), sum(size.characters for size in sizes))
