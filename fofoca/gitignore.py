"""Match paths against ignore files. Only the tracked files and the global settings need Git itself."""

import fnmatch
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from fofoca.local_system import IS_WINDOWS

OWN_FILE = ".fofocaignore"
_CLASSES = {
    "alnum": "a-zA-Z0-9", "alpha": "a-zA-Z", "blank": " \t", "cntrl": "\x01-\x1f\x7f", "digit": "0-9", "graph": '"-~!',
    "lower": "a-z", "print": " -~", "punct": '"-/:-@[-`{-~!', "space": " \t\n\r", "upper": "A-Z", "xdigit": "0-9a-fA-F",
}  # fmt: skip
"""The POSIX classes as Git defines them. None begins with `!`, which would negate a set."""
_WILDCARD = re.compile(r"\[!?+\]?+[^\]]*\]|[*?]")


class Rule(NamedTuple):
    """One line of an ignore file."""

    depth: int
    """The number of components in the absolute path of the directory that the rule applies to."""
    segments: tuple[str | None, ...]
    """The `fnmatch` pattern of each path component. None stands for `**`."""
    flags: re.RegexFlag
    is_anchored: bool
    is_negated: bool
    only_directories: bool
    text: str
    """The line without its `!`."""


class _Node:
    """The rules that begin with the same segments, in a tree that has one edge for each segment."""

    def __init__(self, pattern: re.Pattern[str] | None = None) -> None:
        self.pattern = pattern
        """The pattern of the last of these segments. It is None for `**`."""
        self.rules: list[tuple[int, Rule]] = []
        """The rules that have no further segment, each with its precedence."""
        self.includes_below = False
        self.any_depth: _Node | None = None
        self._children: dict[tuple[str, re.RegexFlag], _Node] = {}
        self._by_literal: dict[int, dict[str, list[_Node]]] = {}
        """The children by a text that each matching name contains, and first by the length of that text."""

    def add(self, segment: str | None, flags: re.RegexFlag) -> _Node:
        """Return the child for a segment, which is created if necessary."""
        if segment is None:
            self.any_depth = self.any_depth or _Node()
            return self.any_depth
        if (segment, flags) not in self._children:
            child = self._children[segment, flags] = _Node(re.compile(fnmatch.translate(segment), flags))
            literals = sorted(filter(None, _WILDCARD.split(segment.casefold())), key=len, reverse=True) or [""]
            lists = (self._by_literal.setdefault(len(text), {}).setdefault(text, []) for text in literals)
            min(lists, key=len).append(child)
        return self._children[segment, flags]

    def matching(self, name: str) -> Iterator[_Node]:
        """Yield the children whose segment matches a name, without trying the patterns of most others."""
        folded = name.casefold()
        for length, children in self._by_literal.items():
            for text in children.keys() & [folded[start : start + length] for start in range(len(folded) - length + 1)]:
                yield from (child for child in children[text] if child.pattern and child.pattern.match(name))


class Rules:
    """The rules of ignore files as they apply to one path. Its components have already been matched."""

    def __init__(self, nodes: Iterable[_Node] = (), count: int = 0) -> None:
        self._count = count
        self._nodes = set[_Node]()
        for first in nodes:
            node: _Node | None = first
            while node is not None:  # `**` also matches no component.
                self._nodes.add(node)
                node = node.any_depth

    def with_rules(self, rules: Iterable[Rule]) -> Rules:
        """Return these rules and those of an ignore file in this directory, which take precedence."""
        top = _Node(re.compile(""))
        count = self._count
        for count, rule in enumerate(rules, self._count + 1):
            node = top if rule.is_anchored else top.add(None, rule.flags)
            for segment in rule.segments:
                node.includes_below |= rule.is_negated and rule.is_anchored
                node = node.add(segment, rule.flags)
            node.rules.append((count, rule))
        return Rules([*self._nodes, top], count)

    def below(self, *names: str) -> Rules:
        """Return the rules for the path that has these further components."""
        rules = self
        for name in names:
            nodes = [child for node in rules._nodes for child in node.matching(name)]
            rules = Rules([*nodes, *(node for node in rules._nodes if node.pattern is None)], self._count)
        return rules

    def matches(self, *, is_directory: bool) -> list[Rule]:
        """Return the rules that match the path. The last one decides."""
        ranked = sorted(pair for node in self._nodes for pair in node.rules)
        return [rule for _, rule in ranked if is_directory or not rule.only_directories]

    def last_match(self, *, is_directory: bool) -> Rule | None:
        return next(reversed(self.matches(is_directory=is_directory)), None)

    def may_include_below(self) -> bool:
        """Return whether a negated rule names a path below this directory."""
        return any(node.includes_below for node in self._nodes)


def ancestry(directory: Path) -> list[Path]:
    """Return the directories from the top of an absolute directory's Git repository down to it, or only itself."""
    ancestors = [directory, *directory.parents]
    top = next((path for path in ancestors if os.path.exists(path / ".git")), directory)
    return ancestors[ancestors.index(top) :: -1]


def rules_for(directory: Path, name: str, first: Iterable[Rule] = ()) -> Rules:
    """Return the rules of the ignore files with this name in an absolute directory's `ancestry`.

    `first` applies to the top of the repository, and has the lowest precedence.
    """
    top, *others = ancestry(directory)
    rules = Rules().with_rules([*first, *read_rules(top, name)])
    for path in others:
        rules = rules.below(path.name).with_rules(read_rules(path, name))
    return rules


def git_rules(directory: Path) -> Rules:
    """Return the rules that Git applies to the entries of an absolute directory."""
    top = ancestry(directory)[0]
    default = os.path.join(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "git", "ignore")
    of_user = _git(directory, "config", "--path", "--default", default, "core.excludesFile").strip()
    return rules_for(directory, ".gitignore", [*read_rules(top, of_user), *read_rules(top, ".git/info/exclude")])


def tracked_files(directory: Path) -> list[str]:
    """Return the relative paths that Git tracks below a directory."""
    return _git(directory, "ls-files", "-z", "--recurse-submodules").split("\0")[:-1]


def _git(directory: Path, *arguments: str) -> str:
    """Return the output of Git. It is empty outside a repository, and if Git is missing or refuses the repository."""
    program = shutil.which("git")
    if program is None or not os.path.exists(ancestry(directory)[0] / ".git"):
        return ""
    return os.fsdecode(subprocess.run([program, *arguments], cwd=directory, capture_output=True, check=False).stdout)


def read_text(path: Path) -> str:
    content = path.read_bytes()
    encoding = json.detect_encoding(content)
    return content.decode(encoding, "surrogateescape" if encoding.startswith("utf-8") else "replace")


def read_rules(directory: Path, name: str = ".gitignore") -> list[Rule]:
    """Return the rules of an absolute directory's ignore file, if it has one. Raises OSError if that is unreadable."""
    if not os.path.isfile(directory / name):
        return []
    text = read_text(directory / name)
    if IS_WINDOWS and name == OWN_FILE:  # No letter needs an escape, so such a backslash separates a path.
        text = re.sub(r"\\(?=[\w.\r\n]|\Z)", "/", text)
    return parse_rules(directory, text, re.IGNORECASE if _ignores_case(directory / name) else re.NOFLAG)


def parse_rules(directory: Path, text: str, flags: re.RegexFlag = re.NOFLAG) -> list[Rule]:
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
        segments = tuple(None if part == "**" else _as_fnmatch(part) for part in parts)
        kinds = ("/" in path, pattern[0] == "!", pattern[-1] == "/")
        rules.append(Rule(len(directory.parts), segments, flags, *kinds, pattern.removeprefix("!")))
    return rules


def _ignores_case(file: Path) -> bool:
    """Return whether a file's directory ignores case. Git then does so too."""
    other = file.with_name(file.name.swapcase())
    return other.exists() and other.samefile(file)


def _as_fnmatch(segment: str) -> str:
    for name, characters in _CLASSES.items():
        segment = segment.replace(f"[:{name}:]", characters)
    segment = re.sub(r"(?<!\\)\[\^", "[!", segment)
    return re.sub(r"\\(.)", lambda escape: f"[{escape[1]}]" if escape[1] in "*?[" else escape[1], segment)


def exact_pattern(name: str) -> str:
    """Return the pattern that matches only this relative path."""
    return "/" + re.sub(r"[\r\n]", "?", escape(name))


def escape(name: str) -> str:
    return re.sub(r"[\\*?\[]| $", r"\\\g<0>", name)


def rebased(rule: Rule, root: Path, path: Path) -> str:
    """Return a pattern for an ignore file in `root` that matches `path`, and if possible all that `rule` matches."""
    prefix = "".join(f"/{escape(part)}" for part in path.parts[len(root.parts) : rule.depth])
    if rule.is_anchored and rule.depth < len(root.parts):
        return exact_pattern(path.relative_to(root).as_posix())
    if not prefix:
        return rule.text
    return f"{prefix}/{rule.text.removeprefix('/')}" if rule.is_anchored else f"{prefix}/**/{rule.text}"
