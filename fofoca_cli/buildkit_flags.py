"""Rewrite the flags of COPY and ADD that BuildKit has and Debian 13's Buildah 1.39 refuses."""

import json
import posixpath
import re
from collections.abc import Sequence

from fofoca_cli.dockerfile import Instruction, instructions, path_pattern

COPIES_MAX = 64
"""The most instructions that replace one `COPY --parents`. Each of them adds a layer."""
_WITHOUT_EFFECT = ("--link", "--link=true", "--link=false", "--parents=false")
"""`--link` lets BuildKit reuse a layer on another base image."""
_PARENTS = ("--parents", "--parents=true")


def for_buildah(text: str, paths: Sequence[str]) -> str:
    """Return a Dockerfile that copies the same files without these flags. `paths` are those of the build context.

    A `--parents` whose sources only the builder can determine is left for it to accept or refuse.
    """
    return "".join(_rewrite(instruction, paths) for instruction in instructions(text))


def _rewrite(instruction: Instruction, paths: Sequence[str]) -> str:
    if instruction.keyword not in ("COPY", "ADD") or set(instruction.flags).isdisjoint(_WITHOUT_EFFECT + _PARENTS):
        return instruction.text + instruction.documents
    flags = [flag for flag in instruction.flags if flag not in _WITHOUT_EFFECT]
    copies = [instruction.arguments]
    if not set(flags).isdisjoint(_PARENTS):
        is_from_context = not any(flag.startswith("--from=") for flag in flags)
        if separate_copies := _separate_copies(instruction.arguments, paths if is_from_context else ()):
            flags = [flag for flag in flags if flag not in _PARENTS]
            copies = separate_copies
    lines = [" ".join([instruction.keyword, *flags, arguments]) + "\n" for arguments in copies]
    return "".join(lines) + instruction.documents


def _separate_copies(arguments: str, paths: Sequence[str]) -> list[str]:
    """Return the arguments of one COPY for each source of `COPY --parents`, or [] if they are unknown."""
    words = _words(arguments)
    copies = []
    for source in words[:-1]:
        matches = _expand(source, paths)
        if not matches:
            return []
        # As in rsync, the directories before "/./" are not reproduced.
        prefix, pivot, _ = source.partition("/./")
        skipped = len(_parts(prefix)) if pivot else 0
        for match in matches:
            target = posixpath.join(words[-1], *_parts(match)[skipped:])
            copies.append(json.dumps([match, target], ensure_ascii=False))
        if len(copies) > COPIES_MAX:
            return []
    return copies


def _words(arguments: str) -> list[str]:
    """Split arguments that are either a JSON array of strings without escapes, or plain words."""
    if not re.fullmatch(r'\[\s*"[^"\\]*"(?:\s*,\s*"[^"\\]*")*\s*\]', arguments):
        return arguments.split()
    return re.findall(r'"([^"]*)"', arguments)


def _parts(path: str) -> list[str]:
    return [part for part in posixpath.normpath(path).split("/") if part not in ("", ".", "..")]


def _expand(source: str, paths: Sequence[str]) -> list[str]:
    """Return the files and directories that a source selects, or [] if the builder would interpret their names."""
    matches = [source]
    if re.search(r"[*?\[]", source):
        pattern = path_pattern(source, "COPY --parents")
        matches = list(dict.fromkeys(match[1] for match in map(pattern.fullmatch, paths) if match))
    if any(re.search(r"""[*?\[$\\'"<]""", path) for path in matches):
        return []
    return matches
