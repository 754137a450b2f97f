"""Guess which programs and local files a command uses. The command of `sh -c` is split as a shell would split it."""

import os
import posixpath
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from fofoca import local_system

_SHELLS = ("sh", "ash", "bash")
_PUNCTUATION = "();<>|&`\n"
_SEPARATOR = re.compile(r"[();|&`\n]+")
_BEFORE_PROGRAM = re.compile(r"if|then|elif|else|while|until|do|exec|env|time|timeout|nice|nohup|[!{]|[-\d].*|\w+=.*")
_BUILTINS = ("alias", "bg", "cd", "command", "fg", "getopts", "hash", "jobs", "read", "type", "ulimit", "umask", "wait")


def as_argument(word: str) -> str:
    r"""Convert a local Windows path in a word such as `--out=results\a.csv`, so that it works in a copy.

    A word counts as a path if its first directory exists, which protects patterns such as `\d+`.
    """
    option, path = re.findall(r"([\w-]+=|)(.*)", word, re.DOTALL)[0] if local_system.IS_WINDOWS else ("", "")
    if local_system.has_drive(path):
        is_inside = Path(path).is_relative_to(Path.cwd())
        return option + local_system.linux_path(os.path.join(".", os.path.relpath(path)) if is_inside else path)
    first, backslash, _ = path.partition("\\")
    return option + local_system.linux_path(path) if backslash and os.path.isdir(first) else word


def programs(command: Sequence[str]) -> list[str]:
    """Return the programs that a command starts, including the script that it passes to a shell."""
    found = []
    for words in _simple_commands(command):
        for position, word in enumerate(words):
            if _BEFORE_PROGRAM.fullmatch(word):
                continue
            if word not in _BUILTINS:
                found.append(word)
            if os.path.basename(word) in _SHELLS:
                found += [posixpath.join(".", script) for script in words[position + 1 : position + 2]]
            break
    return found


def named_paths(command: Sequence[str], directory: str | os.PathLike[str], *, outside: bool = False) -> list[str]:
    """Return the relative paths below `directory` that exist and are words of a command, or values of its options.

    `outside` adds the paths that start with `../`.
    """
    words = (word for words in _simple_commands(command) for word in words)
    paths = dict.fromkeys(posixpath.normpath(word.rpartition("=")[2]) for word in words)
    relative = (path for path in paths if not local_system.linux_path(path).startswith("/"))
    selected = (path for path in relative if path not in (".", "..") and (outside or not path.startswith("../")))
    return [path for path in selected if os.path.exists(os.path.join(directory, path))]


def absolute_paths(command: Sequence[str], directory: os.PathLike[str]) -> list[str]:
    """Return the words of a command and the values of its options that are absolute paths in `directory`."""
    values = (word.rpartition("=")[2] for words in _simple_commands(command) for word in words)
    return [value for value in values if f"{value}/".startswith(os.path.join(directory, ""))]


def _is_shell_command(command: Sequence[str]) -> bool:
    return len(command) >= 3 and os.path.basename(command[0]) in _SHELLS and bool(re.fullmatch(r"-\w*c", command[1]))


def _simple_commands(command: Sequence[str]) -> list[list[str]]:
    if not _is_shell_command(command):
        return [list(command)]
    lexer = shlex.shlex(command[2], posix=True, punctuation_chars=_PUNCTUATION)
    lexer.whitespace = " \t"
    lexer.whitespace_split = True
    lexer.commenters = ""
    commands: list[list[str]] = [[command[0]], []]
    try:
        for word in lexer:
            if _SEPARATOR.fullmatch(word):
                commands.append([])
            else:
                commands[-1].append(word)
    except ValueError:  # An apostrophe in a comment looks like an open quote.
        return commands
    return commands
