"""Select the files of a copy for `--sync`, and find the undecided ones. All functions block, and raise OSError."""

import os
import re
import stat
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from fofoca import gitignore
from fofoca.archives import ArchiveError, Entry
from fofoca.local_system import file_status, is_link
from fofoca.sync_manifest import NEVER_RETURNED, all_parents, is_transferable, link_target, parents_of
from fofoca.tar.extraction import temporary_beside

RULES_FILE = gitignore.OWN_FILE
BYTES_MAX = 1 << 30
FILES_MAX = 100_000
BUILD_FILES = ("Makefile", "makefile", "GNUmakefile", "Snakefile")
_ASIDE = re.compile(r"fofoca-\d+(-old)?")
_UNIMPORTANT = re.compile(
    r"\.fofocaignore|\.\w+_cache|\.ipynb_checkpoints|\.DS_Store|\.idea|\.vscode|.*(\.pyc|\.swp|~)"
)
"""Matches the files of editors and other tools, which are omitted without a decision if Git ignores them."""


class DirectoryTooLarge(ArchiveError):
    """A directory exceeds BYTES_MAX or FILES_MAX."""


class _Scope(NamedTuple):
    """The decision about a path, which also applies to the paths below it."""

    is_included: bool | None = None
    """The decision of the project's rules, if they have one."""
    advice: str = ""
    """The rule that would include the path, if it is ignored."""


def project_rules(root: Path) -> gitignore.Rules:
    return gitignore.rules_for(root, RULES_FILE)


def followed(rules: gitignore.Rules, root: Path, path: Path) -> Path:
    """Return the target of a link that a rule includes and that leads outside of `root`. Otherwise return `path`."""
    if not (is_link(path) and path.exists()):
        return path
    target = path.resolve()
    rule = rules.below(*path.parts[len(root.parts) :]).last_match(is_directory=target.is_dir())
    is_outside = not (target.is_relative_to(root) or root.is_relative_to(target))
    return target if is_outside and rule and rule.is_negated and rule.text != "*" else path


class Selection:
    """The files of a directory that a job receives."""

    def __init__(self, root: Path, results: Collection[str]) -> None:
        """`results` has the files that earlier jobs have returned. They are sent even if Git ignores them."""
        self.entries: dict[str, Entry] = {}
        self._root = root
        self._results = results
        self._undecided: dict[str, str] = {}
        """A pattern for each omitted path that the project's rules do not mention. A directory ends with a slash."""
        self._excluded: list[str] = []

    def add_directory(self, uploaded: Collection[str]) -> None:
        """Select all files except those of separate uploads. Raises DirectoryTooLarge."""
        root = self._root
        top_rules = project_rules(root)
        required = {*gitignore.tracked_files(root), *self._results}
        required |= all_parents(required)
        pending = [("", top_rules, gitignore.git_rules(root), _Scope())]
        while pending and len(self.entries) <= FILES_MAX:
            prefix, outer_rules, outer_ignore_rules, outer = pending.pop()
            directory = root / prefix
            if prefix:
                outer_ignore_rules = outer_ignore_rules.with_rules(gitignore.read_rules(directory))
            for child in sorted(os.listdir(directory)):
                name = prefix + child
                path = directory / child
                entry = self._entry(name, followed(top_rules, root, path))
                is_directory = stat.S_ISDIR(entry.status.st_mode)
                if not is_transferable(child, entry.status) or (name in uploaded and not is_directory):
                    continue
                rules, ignore_rules = outer_rules.below(child), outer_ignore_rules.below(child)
                scope = self._scope(path, is_directory, outer, rules, ignore_rules)
                is_wanted = not scope.advice or name in required if scope.is_included is None else scope.is_included
                label = f"{name}/" if is_directory else name
                if not (is_wanted or (is_directory and rules.may_include_below())):
                    if scope.is_included is not None:
                        self._excluded.append(label)
                    elif name not in uploaded and not _UNIMPORTANT.fullmatch(child):
                        self._undecided[label] = scope.advice
                    continue
                self.entries[name] = entry
                if is_directory:
                    pending.append((label, rules, ignore_rules, scope))
                elif entry.link and _leads_outside(root, name, entry):
                    self._undecided[name] = gitignore.exact_pattern(name)
        self.check_size()

    def add_file(self, name: str) -> None:
        """Select a file and its parents, even if they are ignored."""
        for path in (name, *parents_of(name)):
            self.entries[path] = self._entry(path, self._root / path)
        self._undecided.pop(name, None)

    def remove_link(self, name: str) -> None:
        if name in self.entries and self.entries[name].link:
            del self.entries[name]
            self._undecided.pop(name, None)

    def _entry(self, name: str, path: Path) -> Entry:
        status = file_status(path)
        return Entry(path, status, link_target(path, name, self._root) if stat.S_ISLNK(status.st_mode) else "")

    def _scope(
        self, path: Path, is_directory: bool, outer: _Scope, rules: gitignore.Rules, ignore_rules: gitignore.Rules
    ) -> _Scope:
        rule = rules.last_match(is_directory=is_directory)
        is_aside = is_directory and _ASIDE.fullmatch(path.name) and (path / ".gitignore").exists()
        if (path.name in NEVER_RETURNED or is_aside) and (rule is None or rule.text == "*"):
            return _Scope(is_included=False)
        if rule is not None:
            return _Scope(is_included=rule.is_negated)
        if outer.is_included is not None or outer.advice:
            return outer
        rule = ignore_rules.last_match(is_directory=is_directory)
        if rule and not rule.is_negated:
            return _Scope(advice=gitignore.rebased(rule, self._root, path))
        if is_directory and (path / "pyvenv.cfg").exists():
            return _Scope(advice=gitignore.exact_pattern(f"{path.relative_to(self._root).as_posix()}/"))
        return outer

    def check_size(self) -> None:
        """Raise DirectoryTooLarge if the selected files exceed a limit."""
        has_too_many = len(self.entries) > FILES_MAX
        weights = defaultdict[str, int](int)
        for name, entry in self.entries.items():
            weights[name.partition("/")[0]] += 1 if has_too_many else entry.status.st_size
        if not has_too_many and sum(weights.values()) <= BYTES_MAX:
            return
        limit = f"{FILES_MAX:,} files" if has_too_many else f"{BYTES_MAX >> 30} GiB"
        largest = ", ".join(sorted(weights, key=lambda name: -weights[name])[:3])
        raise DirectoryTooLarge(
            f"Cannot send {self._root}: it exceeds the limit of {limit}. Its largest entries are {largest}. "
            f"List what the job does not need in {RULES_FILE}, and send large data separately with --upload."
        )

    def undecided(self) -> dict[str, list[str]]:
        """Return the omitted paths that need a line in RULES_FILE, by a pattern that changes no other path."""
        if not self._undecided:
            return {}
        by_pattern = defaultdict[str, list[str]](list)
        for label, pattern in self._undecided.items():
            by_pattern[pattern].append(label)
        decided = {label.removesuffix("/"): label.endswith("/") for label in self._excluded}
        decided |= {name: stat.S_ISDIR(entry.status.st_mode) for name, entry in self.entries.items()}
        patterns = {rule: pattern for pattern in by_pattern for rule in gitignore.parse_rules(self._root, pattern)}
        rules = {"": gitignore.Rules().with_rules(patterns)}
        too_wide = set[str]()
        for name in sorted({*decided, *all_parents(decided)}):
            parent, _, child = name.rpartition("/")
            rules[name] = rules[parent].below(child)
            if name in decided and name not in self._undecided:
                too_wide.update(patterns[rule] for rule in rules[name].matches(is_directory=decided[name]))
        for pattern in [pattern for pattern in by_pattern if pattern in too_wide]:
            by_pattern |= {gitignore.exact_pattern(label): [label] for label in by_pattern.pop(pattern)}
        return dict(by_pattern)

    def hard_links(self) -> list[str]:
        """Return the selected paths that refer to the same file as another one."""
        inodes = {name: entry.status[1:3] for name, entry in self.entries.items() if entry.status.st_nlink > 1}
        counts = Counter(inodes.values())
        return [name for name, inode in inodes.items() if counts[inode] > 1 and _is_file(self.entries[name])]


def add_rules(root: Path, lines: Sequence[str]) -> None:
    """Append lines to a directory's RULES_FILE, which may not exist yet."""
    path = root / RULES_FILE
    earlier = gitignore.read_text(path).splitlines() if path.exists() else []
    with temporary_beside(str(path.resolve())) as temporary:
        Path(temporary).write_bytes("\n".join([*earlier, *lines, ""]).encode("utf-8", "surrogateescape"))
        os.replace(temporary, path.resolve())


def _is_file(entry: Entry) -> bool:
    return stat.S_ISREG(entry.status.st_mode)


def _leads_outside(root: Path, name: str, link: Entry) -> bool:
    """Return whether a link's existing target is not in the copy. A virtual environment's interpreter is exempt."""
    target = Path(os.path.normpath((root / name).parent / link.link))
    if target.is_relative_to(root) or (link.path.parent.parent / "pyvenv.cfg").exists():
        return False
    return link.path.exists()
