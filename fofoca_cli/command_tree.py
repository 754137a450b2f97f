"""The click groups that implement `grammar.py`. A command's module is imported when the command is first used."""

import importlib
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from itertools import zip_longest
from typing import Any

import click

from fofoca_cli.grammar import ALIASES, ENTRIES, SECTIONS, STANDARD_VERBS, VERB_ALIASES, VERBS

FORMAT_OPTIONS = ("-o", "--output", "--format")
ALL_OPTIONS = ("-a", "--all")
JOB_HELP = """Manage jobs. A job is named by its ID, by its name, or by `last` for your newest job.

`fofoca job ID` is short for `fofoca job show ID`."""


def _load(source: str) -> click.Command:
    if ":" not in source:
        noun, verb = source.split()
        group = _load(ENTRIES[noun].source)
        assert isinstance(group, click.Group)
        return group.commands[verb]
    module, _, name = source.partition(":")
    command: click.Command = getattr(importlib.import_module(f"fofoca_cli.commands.{module}"), name)
    return command


@cache
def find(spelling: str) -> click.Command | None:
    """Return the command or group for one or two words."""
    noun, _, verb = ALIASES.get(spelling, spelling).partition(" ")
    if noun not in ENTRIES:
        return None
    if source := VERBS.get(noun, {}).get(verb):
        return _load(source)
    noun_command = _load(ENTRIES[noun].source) if ENTRIES[noun].source else click.Group(help=JOB_HELP)
    if not isinstance(noun_command, click.Group):
        return None if verb else noun_command
    if not verb:
        return Noun(noun, noun_command)
    command = noun_command.commands.get(verb)
    if isinstance(command, click.Group):
        return Noun(f"{noun} {verb}", command)
    if command is None and verb in VERB_ALIASES:
        return find(f"{noun} {VERB_ALIASES[verb]}")
    return command


class Sectioned(click.Group):
    """A group whose help lists the commands under the titles of `sections`, if it has any."""

    def __init__(self, *args: Any, sections: Mapping[str, Sequence[str]] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.sections = sections or {}

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if not self.sections:
            super().format_commands(ctx, formatter)
        for title, names in self.sections.items():
            formatter.write(f"\n{title}\n")
            for name in names:
                formatter.write(f"  {name:<12}{self.commands[name].get_short_help_str(66)}\n")


class Noun(Sectioned):
    """A group with the options and commands of `own`, and with the verbs and aliases that the grammar adds."""

    def __init__(self, name: str, own: click.Group) -> None:
        super().__init__(
            name, own.commands, own.invoke_without_command, callback=own.callback, params=own.params, help=own.help
        )
        self._noun = name
        self.sections = own.sections if isinstance(own, Sectioned) else {}

    def list_commands(self, ctx: click.Context) -> list[str]:
        replaced = {source for verbs in VERBS.values() for source in verbs.values()}
        own_verbs = (verb for verb in self.commands if f"{self._noun} {verb}" not in replaced)
        verbs = dict.fromkeys([*VERBS.get(self._noun, ()), *own_verbs])
        return [*(verb for verb in STANDARD_VERBS if verb in verbs), *sorted(verbs.keys() - set(STANDARD_VERBS))]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if " " in self._noun:  # A nested group has only the common aliases.
            return self.commands.get(cmd_name) or self.commands.get(VERB_ALIASES.get(cmd_name, ""))
        return find(f"{self._noun} {cmd_name}") if cmd_name.strip() else None

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if self._noun == "job" and args and args[0] not in ctx.help_option_names and not self.get_command(ctx, args[0]):
            has_second_argument = len(args) > 1 and not args[1].startswith("-")
            is_misspelled_verb = args[0][:1].isalpha() and has_second_argument
            if not is_misspelled_verb and not ctx.resilient_parsing:
                args = ["show", *args]
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        return _resolve(self, ctx, args) or super().resolve_command(ctx, args)


class Root(click.Group):
    """The `fofoca` command."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(ENTRIES)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return None if " " in cmd_name else find(cmd_name)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[:1] == ["help"]:
            return self.resolve_command(ctx, [*args[1:], "--help"])
        return _resolve(self, ctx, args) or super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, entries in SECTIONS.items():
            cells = [f"{name:<13}{entry.summary:<26}" for name, entry in entries.items()]
            with formatter.section(title):
                for left, right in zip_longest(cells[::2], cells[1::2], fillvalue=""):
                    formatter.write(f"  {left} {right}".rstrip() + "\n")


def _resolve(group: click.Group, ctx: click.Context, args: list[str]) -> tuple[str, click.Command, list[str]] | None:
    """Look up the first word, unless it is an option. Raises NoSuchCommand with suggestions."""
    if not args or args[0].startswith("-"):
        return None
    command = group.get_command(ctx, args[0])
    if command is not None:
        return args[0], command, _translate_options(command, args[1:])
    if ctx.resilient_parsing:
        return None
    raise click.NoSuchCommand(args[0], possibilities=_candidates(group), ctx=ctx)


def _translate_options(command: click.Command, args: list[str]) -> list[str]:
    """Replace Docker's and kubectl's options for output, unless the command has such an option or runs a command."""
    option_names = {name for parameter in command.params for name in parameter.opts}
    if "--json" not in option_names or "command" in option_names or isinstance(command, click.Group):
        return args
    translated: list[str] = []
    for word in args:
        if translated and word == "json":
            option = translated[-1]
        elif "=" in word:
            option = word.removesuffix("=json")
        else:
            option = ""
        if option in FORMAT_OPTIONS and option not in option_names:
            if word == "json":
                translated.pop()
            translated.append("--json")
        elif word in ALL_OPTIONS and word not in option_names and command.name in ("ls", "list", "ps", "jobs", "nodes"):
            if command.name == "jobs":  # Other lists never omit stopped objects.
                translated.append("--wide")
        else:
            translated.append(word)
    return translated


def _candidates(group: click.Group) -> list[str]:
    context = click.Context(group)
    prefix = f"{group.name} " if isinstance(group, Noun) else ""
    aliases = [alias.removeprefix(prefix) for alias in ALIASES if alias.startswith(prefix)]
    return [name for name in dict.fromkeys([*group.list_commands(context), *aliases]) if " " not in name]


def spellings(group: click.Group) -> list[str]:
    """Return all words that select a command of a group, including those that its help omits."""
    words = dict.fromkeys([*_candidates(group), *group.commands, *VERB_ALIASES])
    return [word for word in words if group.get_command(click.Context(group), word)]


def walk(group: click.Group, *path: str) -> Iterator[tuple[str, click.Command]]:
    """Yield the path and the command for everything that the help shows below a group."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from walk(command, *path, name)
        elif command is not None and not command.hidden:
            yield " ".join((*path, name)), command
