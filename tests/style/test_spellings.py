"""Examples, hints and the console spell each command as `--help` lists it. Other spellings only keep working."""

import re
from pathlib import Path

import click
import pytest

from fofoca_cli.program import program

ROOT = Path(__file__).parents[2]
DIRECTORIES = ("cluster", "docs", "examples", "fofoca", "fofoca_cli", "node", "packaging", "scheduler", "sim")
SUFFIXES = (".c", ".html", ".js", ".json", ".md", ".py", ".sh", ".toml", ".yaml", ".yml")
COMMAND = re.compile(r"(?<![\w.-])fofoca((?: [a-z][a-z-]*(?![\w=/]))+)( [0-9A-Z${])?")
ABOUT_OTHER_SPELLINGS = re.compile(r"(?m)^Also: .*|`[^`\n]*` is short for")


def unlisted_spelling(match):
    """Return the first words of a command if they work although the help omits them, or else None."""
    words = match[1].split()
    if words == ["job"] and match[2]:
        return "job"
    command = program
    for count, word in enumerate(words, start=1):
        if not isinstance(command, click.Group):
            return None
        context = click.Context(command)
        listed = command.list_commands(context)
        command = command.get_command(context, word)
        if command is not None and word not in listed:
            return " ".join(words[:count])
    return None


def unlisted_spellings(text):
    matches = COMMAND.finditer(ABOUT_OTHER_SPELLINGS.sub("", text))
    return [spelling for spelling in map(unlisted_spelling, matches) if spelling]


def files_that_users_read():
    nested = (path for directory in DIRECTORIES for path in (ROOT / directory).rglob("*"))
    return [*ROOT.glob("*.md"), *(path for path in nested if path.suffix in SUFFIXES)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Try: fofoca nodes", ["nodes"]),
        ("run `fofoca token list --json` or `fofoca job {job_id}`", ["token list", "job"]),
        ("$ fofoca job explain 7; fofoca run nodes; from fofoca import Client", []),
    ],
)
def test_check_recognizes_unlisted_spellings(text, expected):
    assert unlisted_spellings(text) == expected


def test_commands_are_spelled_as_the_help_lists_them():
    found = [
        f"{path.relative_to(ROOT)}: fofoca {spelling}"
        for path in files_that_users_read()
        for spelling in unlisted_spellings(path.read_text())
    ]
    assert not found
