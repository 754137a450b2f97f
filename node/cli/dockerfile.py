"""Read what a client needs from a Dockerfile and its .dockerignore: the base images, and the files to upload."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from node.cli.compose.values import ComposeFieldError, interpolate
from node.command_support.exit_codes import CommandError

_FROM_OPTION = re.compile(r"(?:--from=|--mount=\S*\bfrom=)([^\s,]+)")
_ASSIGNMENT = re.compile(r"""(\w+)(?:=("[^"]*"|'[^']*'|\S*))?""")
_WILDCARD = re.compile(r"\*\*/|\*\*|\*|\?|\[[^]]+\]|\\.|.")


def base_images(text: str, arguments: Mapping[str, str]) -> list[str]:
    """Return the images that FROM, COPY --from and RUN --mount refer to. Raises CommandError."""
    variables: dict[str, str | None] = {}
    stages, images = set[str](), dict[str, None]()

    def refer(word: str) -> None:
        try:
            name = str(interpolate(word.strip("\"'"), variables, blank=True))
        except ComposeFieldError as error:
            raise CommandError(f"Cannot read the Dockerfile: {error}") from None
        if name and name.lower() not in (*stages, "scratch") and not name.isdecimal():
            images[name] = None

    has_stage = False
    for instruction, rest in _instructions(text):
        if instruction == "ARG" and not has_stage:
            for name, default in _ASSIGNMENT.findall(rest):
                variables[name] = arguments.get(name, interpolate(default.strip("\"'"), variables, blank=True))
        elif instruction == "FROM" and (words := [each for each in rest.split() if not each.startswith("--")]):
            refer(words[0])
            has_stage, stages = True, stages | {each.lower() for each in words[2:3]}
        elif instruction in ("COPY", "RUN"):
            for word in _FROM_OPTION.findall(re.sub(r"(^|\s)[^-\s].*", "", rest)):
                refer(word)
    if not has_stage:
        raise CommandError("The Dockerfile has no FROM instruction.")
    return list(images)


def _instructions(text: str) -> Iterator[tuple[str, str]]:
    without_comments = re.sub(r"(?m)^[ \t]*#.*\n?", "", text.replace("\r\n", "\n"))
    without_documents = re.sub(r"""(?s)<<-?["']?(\w+)["']?[^\n]*\n(?:.*?\n)?\s*\1$""", "", without_comments, flags=re.M)
    for line in re.sub(r"\\[ \t]*\n", "", without_documents).splitlines():
        if words := line.split(None, 1):
            yield words[0].upper(), "".join(words[1:])


def context_paths(directory: Path, ignore_text: str) -> list[str]:
    """Return the files and empty directories of a build context that .dockerignore does not exclude."""
    lines = [each for line in ignore_text.splitlines() if (each := line.strip()) and not each.startswith("#")]
    rules = [(line.startswith("!"), _pattern(line.removeprefix("!").strip())) for line in lines]
    has_exceptions = any(is_exception for is_exception, _ in rules)

    def is_included(name: str) -> bool:
        return next((is_exception for is_exception, pattern in reversed(rules) if pattern.fullmatch(name)), True)

    def walk(prefix: str) -> Iterator[str]:
        for entry in sorted(os.scandir(directory / prefix), key=lambda each: each.name):
            name, is_directory = prefix + entry.name, entry.is_dir(follow_symlinks=False)
            if is_directory and (is_included(name) or has_exceptions) and os.listdir(entry.path):
                yield from walk(f"{name}/")
            elif is_included(name):
                yield name

    return list(walk(""))


def _pattern(text: str) -> re.Pattern[str]:
    """Convert a line of .dockerignore. It starts at the context's root, and also matches everything below a match."""
    wildcards = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}
    parts = _WILDCARD.findall(os.path.normpath(text).lstrip("/"))
    body = "".join(
        wildcards.get(each) or (each if each[:-1].startswith("[") else re.escape(each[-1])) for each in parts
    )
    try:
        return re.compile(f"{body}(?:/.*)?", re.DOTALL)
    except re.error as error:
        raise CommandError(f".dockerignore: {text!r} is not a valid pattern: {error.msg}.") from None
