"""Match paths against ignore files. Only the tracked files and the global settings need Git itself."""

import fnmatch
import json
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from fofoca.local_system import IS_WINDOWS

OWN_FILE = ".fofocaignore"
_CLASSES = {
    "alnum": "a-zA-Z0-9", "alpha": "a-zA-Z", "blank": " \t", "cntrl": "\x01-\x1f\x7f", "digit": "0-9", "graph": '"-~!',
    "lower": "a-z", "print": " -~", "punct": '"-/:-@[-`{-~!', "space": " \t\n\r", "upper": "A-Z", "xdigit": "0-9a-fA-F",
}  # fmt: skip
"""The POSIX classes as Git defines them. None begins with `!`, which would negate a set."""


class Rule(NamedTuple):
    """One line of an ignore file."""

    depth: int
    """The number of components in the absolute path of the directory that the rule applies to."""
    segments: tuple[re.Pattern[str] | None, ...]
    """The pattern of each path component. None stands for `**`."""
    is_anchored: bool
    is_negated: bool
    only_directories: bool
    text: str
    """The line without its `!`."""


def ancestry(directory: Path) -> list[Path]:
    """Return the directories from the top of an absolute directory's Git repository down to it, or only itself."""
    ancestors = [directory, *directory.parents]
    top = next((path for path in ancestors if os.path.exists(path / ".git")), directory)
    return ancestors[ancestors.index(top) :: -1]


def inherited_rules(directory: Path) -> list[Rule]:
    """Return the rules that an absolute directory gets from its Git repository, if it is in one."""
    directories = ancestry(directory)
    rules = read_rules(directories[0], ".git/info/exclude")
    return rules + [rule for parent in directories[:-1] for rule in read_rules(parent)]


def global_rules(directory: Path) -> list[Rule]:
    """Return the rules of the user's global ignore file, if the directory is in a Git repository."""
    top = ancestry(directory)[0]
    default = os.path.join(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "git", "ignore")
    return read_rules(top, _git(directory, "config", "--path", "--default", default, "core.excludesFile").strip())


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
        segments = tuple(None if part == "**" else _compile(part, flags) for part in parts)
        kinds = ("/" in path, pattern[0] == "!", pattern[-1] == "/")
        rules.append(Rule(len(directory.parts), segments, *kinds, pattern.removeprefix("!")))
    return rules


def _ignores_case(file: Path) -> bool:
    """Return whether a file's directory ignores case. Git then does so too."""
    other = file.with_name(file.name.swapcase())
    return other.exists() and other.samefile(file)


def _compile(segment: str, flags: re.RegexFlag) -> re.Pattern[str]:
    for name, characters in _CLASSES.items():
        segment = segment.replace(f"[:{name}:]", characters)
    segment = re.sub(r"(?<!\\)\[\^", "[!", segment)
    segment = re.sub(r"\\(.)", lambda escape: f"[{escape[1]}]" if escape[1] in "*?[" else escape[1], segment)
    return re.compile(fnmatch.translate(segment), flags)


def last_match(rules: Sequence[Rule], path: Path, *, is_directory: bool) -> Rule | None:
    """Return the rule that decides about an absolute path, if there is one."""
    for rule in reversed(rules):
        parts = path.parts[rule.depth :] if rule.is_anchored else path.parts[-1:]
        if (is_directory or not rule.only_directories) and _matches(rule.segments, parts):
            return rule
    return None


def may_include_below(rules: Sequence[Rule], directory: Path) -> bool:
    """Return whether a negated rule names a path below an absolute directory."""
    return any(
        _matches(rule.segments[:count], directory.parts[rule.depth :])
        for rule in rules
        if rule.is_negated
        for count in range(1, len(rule.segments))
    )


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


def _matches(segments: Sequence[re.Pattern[str] | None], parts: Sequence[str]) -> bool:
    positions = {0}
    for segment in segments:
        if segment is None:
            positions = set(range(min(positions), len(parts) + 1))
        else:
            positions = {index + 1 for index in positions if index < len(parts) and segment.match(parts[index])}
        if not positions:
            return False
    return len(parts) in positions
