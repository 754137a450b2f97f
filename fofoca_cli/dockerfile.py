"""Read what a client needs from a Dockerfile and its .dockerignore: the base images, and the files to upload."""

import os
import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from fofoca_cli.compose.values import ComposeFieldError, interpolate
from fofoca_cli.support.exit_codes import CommandError
from node.images.archive.platforms import ARCHITECTURES, VARIANTS, Platform

_INSTRUCTION = re.compile(r"(\S*)\s*((?:--\S+\s+)*)(.*)")
_DOCUMENT = re.compile(r"""<<-?["']?([\w.-]+)""")
_BACKTICK_ESCAPE = re.compile(r"(?:#.*\n){0,2}#\s*escape\s*=\s*`", re.IGNORECASE)
_FROM_OPTION = re.compile(r"(?:--from=|--mount=\S*\bfrom=)([^\s,]+)")
_ASSIGNMENT = re.compile(r"""(\w+)(?:=("[^"]*"|'[^']*'|\S*))?""")
_WILDCARD = re.compile(r"\*\*/|\*\*|\*|\?|\[[^]]+\]|\\.|.")


class Instruction(NamedTuple):
    """An instruction of a Dockerfile. Blank lines and comments have an empty keyword."""

    keyword: str
    flags: list[str]
    arguments: str
    text: str
    """The lines as written."""
    documents: str
    """The lines of the here-documents that follow."""


def platform_arguments(machine: str) -> dict[str, str]:
    """Return the arguments that a builder predefines, such as TARGETARCH. `machine` is the output of `uname -m`."""
    platform = Platform(ARCHITECTURES.get(machine, machine), "linux", VARIANTS.get(machine, ("",))[0])
    values = {"PLATFORM": str(platform), "OS": platform.os, "ARCH": platform.architecture, "VARIANT": platform.variant}
    return {prefix + name: value for prefix in ("BUILD", "TARGET") for name, value in values.items()}


def base_images(text: str, arguments: Mapping[str, str], machine: str = "") -> list[str]:
    """Return the images that FROM, COPY --from and RUN --mount refer to. Raises CommandError."""
    variables = {name: arguments.get(name, value) for name, value in platform_arguments(machine).items()}
    stages = {"scratch"}
    images: dict[str, None] = {}

    def expand(word: str) -> str:
        try:
            return str(interpolate(word.strip("\"'"), variables, blank=True))
        except ComposeFieldError as error:
            raise CommandError(f"Cannot read the Dockerfile: {error}") from None

    def refer(word: str) -> None:
        name = expand(word)
        if name and name.lower() not in stages and not name.isdecimal():
            images[name] = None

    has_stage = False
    for instruction in instructions(text):
        if instruction.keyword == "ARG" and not has_stage:
            for name, default in _ASSIGNMENT.findall(instruction.arguments):
                variables[name] = arguments.get(name, expand(default) if default else variables.get(name, ""))
        elif instruction.keyword == "FROM" and instruction.arguments:
            words = instruction.arguments.split()
            refer(words[0])
            stages.update(stage.lower() for stage in words[2:3])  # FROM IMAGE [AS STAGE]
            has_stage = True
        elif instruction.keyword in ("COPY", "RUN"):
            for word in _FROM_OPTION.findall(" ".join(instruction.flags)):
                refer(word)
    if not has_stage:
        raise CommandError("The Dockerfile has no FROM instruction.")
    return list(images)


def instructions(text: str) -> Iterator[Instruction]:
    """Split a Dockerfile into instructions, which together contain all of its text."""
    escape = "`" if _BACKTICK_ESCAPE.match(text) else "\\"
    lines = re.findall(r"[^\n]*\n|[^\n]+", text)
    last_positions = {line.strip(): position for position, line in enumerate(lines)}
    start = 0
    while start < len(lines):
        joined, end = _join_lines(lines, start, escape)
        match = _INSTRUCTION.fullmatch(joined.strip())
        assert match is not None, "every part of the pattern is optional"
        keyword, flags, arguments = match.groups()
        following = end
        for marker in _DOCUMENT.findall(arguments):
            if last_positions.get(marker, -1) < following:  # This "<<" is something else, such as a shift.
                continue
            while lines[following].strip() != marker:
                following += 1
            following += 1
        written = "".join(lines[start:end])
        yield Instruction(keyword.upper(), flags.split(), arguments, written, "".join(lines[end:following]))
        start = following


def _join_lines(lines: Sequence[str], start: int, escape: str) -> tuple[str, int]:
    """Return a line joined with its continuation lines, and the position of the next line."""
    parts = []
    for position in range(start, len(lines)):
        line = lines[position].rstrip()
        if line and not line.lstrip().startswith("#"):
            parts.append(line.removesuffix(escape))
            if not line.endswith(escape):
                break
        elif not parts:
            break
    return "".join(parts), position + 1


def context_paths(directory: Path, ignore_text: str) -> list[str]:
    """Return the files and empty directories of a build context that .dockerignore does not exclude."""
    stripped_lines = (line.strip() for line in ignore_text.splitlines())
    lines = [line for line in stripped_lines if line and not line.startswith("#")]
    rules = [(line.startswith("!"), path_pattern(line.removeprefix("!").strip(), ".dockerignore")) for line in lines]
    has_exceptions = any(is_exception for is_exception, _ in rules)

    def is_included(name: str) -> bool:
        for is_exception, pattern in reversed(rules):  # The last matching rule decides.
            if pattern.fullmatch(name):
                return is_exception
        return True

    def walk(prefix: str) -> Iterator[str]:
        for entry in sorted(os.scandir(directory / prefix), key=lambda entry: entry.name):
            name = prefix + entry.name
            is_directory = entry.is_dir(follow_symlinks=False)
            if is_directory and (is_included(name) or has_exceptions) and os.listdir(entry.path):
                yield from walk(f"{name}/")
            elif is_included(name):
                yield name

    return list(walk(""))


def path_pattern(text: str, origin: str) -> re.Pattern[str]:
    """Convert a path with wildcards, which starts at the context's root. Raises CommandError that names `origin`.

    The pattern also matches everything below a match. Its first group is the match itself.
    """
    wildcards = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}
    parts = _WILDCARD.findall(posixpath.normpath(text).lstrip("/"))
    body = ""
    for part in parts:
        if part in wildcards:
            body += wildcards[part]
        elif len(part) > 1 and part.startswith("["):  # a character class
            body += part
        else:  # a single character, possibly after a backslash
            body += re.escape(part[-1])
    try:
        return re.compile(f"({body})(?:/.*)?", re.DOTALL)
    except re.error as error:
        raise CommandError(f"{origin}: {text!r} is not a valid pattern: {error.msg}.") from None
