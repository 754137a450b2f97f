"""Match paths against .gitignore files, without needing Git."""

from __future__ import annotations

import codecs
import fnmatch
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

_CLASSES = {"alpha": "a-zA-Z", "digit": "0-9", "alnum": "a-zA-Z0-9", "lower": "a-z", "upper": "A-Z", "space": " \t"}


class Rule(NamedTuple):
    """One line of an ignore file."""

    depth: int
    """The number of components in the absolute path of the directory that the rule applies to."""
    segments: tuple[re.Pattern[str] | None, ...]
    """The pattern of each path component. None stands for `**`."""
    is_anchored: bool
    is_negated: bool
    only_directories: bool


def inherited_rules(directory: Path) -> list[Rule]:
    """Return the rules that an absolute directory gets from its Git repository, if it is in one."""
    ancestors = [directory, *directory.parents]
    root = next((path for path in ancestors if os.path.exists(path / ".git")), None)
    if root is None:
        return []
    rules = read_rules(root, ".git/info/exclude")
    for parent in reversed(ancestors[1 : ancestors.index(root) + 1]):
        rules += read_rules(parent)
    return rules


def read_rules(directory: Path, name: str = ".gitignore") -> list[Rule]:
    """Return the rules of an absolute directory's ignore file, if it has one. Raises OSError if that is unreadable."""
    if not os.path.isfile(directory / name):
        return []
    content = (directory / name).read_bytes()
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        text = content.decode("utf-16", "replace")
    else:
        text = content.decode("utf-8-sig", "surrogateescape")
    rules = []
    for line in re.split(r"[\r\n]", text):
        pattern = line.rstrip(" ")
        if pattern.endswith("\\") and pattern != line:
            pattern += " "
        if not pattern or pattern.startswith("#"):
            continue
        path = pattern.removeprefix("!").removesuffix("/")
        parts = path.removeprefix("/").split("/")
        if parts[-1] == "**":  # It matches the content of a directory, but not the directory itself.
            parts[-1:] = ["**", "*"] if "/" in path else ["*"]
        segments = tuple(None if part == "**" else _compile(part) for part in parts)
        rules.append(Rule(len(directory.parts), segments, "/" in path, pattern[0] == "!", pattern[-1] == "/"))
    return rules


def _compile(segment: str) -> re.Pattern[str]:
    for name, characters in _CLASSES.items():
        segment = segment.replace(f"[:{name}:]", characters)
    segment = re.sub(r"(?<!\\)\[\^", "[!", segment)
    segment = re.sub(r"\\(.)", lambda escape: f"[{escape[1]}]" if escape[1] in "*?[" else escape[1], segment)
    return re.compile(fnmatch.translate(segment))


def is_ignored(rules: Sequence[Rule], path: Path, *, is_directory: bool) -> bool:
    """Return whether the last rule that matches an absolute path excludes it."""
    parts = path.parts
    for rule in reversed(rules):
        if rule.only_directories and not is_directory:
            continue
        if _matches(rule, parts[rule.depth :] if rule.is_anchored else parts[-1:]):
            return not rule.is_negated
    return False


def _matches(rule: Rule, parts: Sequence[str]) -> bool:
    positions = {0}
    for segment in rule.segments:
        if segment is None:
            positions = set(range(min(positions), len(parts) + 1))
        else:
            positions = {index + 1 for index in positions if index < len(parts) and segment.match(parts[index])}
        if not positions:
            return False
    return len(parts) in positions
