"""Parse the options of Slurm's commands as GNU getopt does, using one table per command.

Each option is supported, ignored or rejected. An ignored option has no meaning in Fofoca and causes a
warning. A rejected option would change the result and cannot be honoured, so it causes an error that names it.

Scripts call these commands in loops, so shared imports must be fast. This package uses named tuples because importing
`dataclasses` takes longer than a request.
"""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import NamedTuple


class ValueMode(Enum):
    """Whether an option takes a value. An optional value must be written as `--name=value` or `-xvalue`."""

    NONE = "none"
    REQUIRED = "required"
    OPTIONAL = "optional"


class OptionSupport(Enum):
    """How Fofoca treats an option."""

    USED = "used"
    INHERENT = "always in effect"
    IGNORED = "ignored"
    REFUSED = "refused"


class Option(NamedTuple):
    """An option of a Slurm command."""

    name: str
    """The long name, without the leading dashes."""
    short: str = ""
    value: ValueMode = ValueMode.REQUIRED
    meaning: OptionSupport = OptionSupport.USED
    why: str = ""
    """The help text, or the reason why the option is ignored or rejected."""
    same_as: str = ""
    """The option for which this one is an alias."""
    implied_value: str = ""
    """The fixed value that this option sets."""


class OptionError(Exception):
    """A usage error, worded as Slurm's commands word it."""


class OptionSyntaxError(OptionError):
    """An option is unknown or ambiguous, or has a missing or unexpected argument. Slurm then refers to `--help`."""


class HelpRequested(OptionError):
    """The options include `--help`, `--usage` or `--version`."""


HELP = ("help", "usage", "version")
COUNTED = ("tasks", "cpus", "gpus")
"""Words that mark an option as numeric when they begin its name."""


class ParsedOptions:
    """A parsed command line: the last value of each option, and the positional arguments in `words`."""

    def __init__(self, values: Mapping[str, str] | None = None, words: Iterable[str] = ()) -> None:
        self.values = dict(values or {})
        self.words = list(words)
        self.lists: dict[str, list[str]] = {}

    def put(self, name: str, value: str) -> None:
        """Record an option. The last value wins, and `each` returns all values."""
        self.values[name] = value
        self.lists.setdefault(name, []).append(value)

    def each(self, name: str) -> list[str]:
        """Return all values of a repeatable option, split at commas."""
        return [word for value in self.lists.get(name, ()) for word in value.split(",") if word]

    def __contains__(self, name: str) -> bool:
        return name in self.values

    def get(self, name: str, default: str = "") -> str:
        return self.values.get(name, default)


def check_support(parsed: ParsedOptions, table: OptionTable) -> list[str]:
    """Return a warning for each ignored option. Raises OptionError for a rejected option."""
    given = [table.options[name] for name in parsed.values]
    for option in given:
        if option.meaning is OptionSupport.REFUSED:
            raise OptionError(f"--{option.name} is not supported: {option.why}")
    return [f"--{option.name} is ignored: {option.why}" for option in given if option.meaning is OptionSupport.IGNORED]


def _shown_value(option: Option) -> str:
    """Return the placeholder for an option's value in help texts."""
    name_parts = option.name.split("-")
    word = "n" if name_parts[0].endswith(COUNTED) else name_parts[-1]
    word = {"nodes": "N", "begin": "time", "deadline": "time", "time-min": "time"}.get(option.name, word)
    return {ValueMode.NONE: "", ValueMode.REQUIRED: f"={word}", ValueMode.OPTIONAL: f"[={word}]"}[option.value]


def _help_line(option: Option) -> str:
    short = f"-{option.short}, " if option.short else "    "
    if option.same_as and not option.implied_value:
        explanation = f"same as --{option.same_as}"
    elif option.meaning is OptionSupport.USED:
        explanation = option.why
    else:
        explanation = f"{option.meaning.value}: {option.why}"
    return (f"  {short}--{option.name}{_shown_value(option)}".ljust(40) + explanation).rstrip()


class OptionTable:
    def __init__(self, options: Iterable[Option]) -> None:
        self.options: Mapping[str, Option] = {option.name: option for option in options}
        self._short = {option.short: option for option in self.options.values() if option.short}

    def canonical(self, name: str, value: str) -> tuple[str, str]:
        """Return an option's canonical name and value. Raises HelpRequested for a help option."""
        option = self.options[name]
        if name in HELP:
            raise HelpRequested(name)
        return option.same_as or name, option.implied_value or value

    def parse(self, arguments: Sequence[str], *, anywhere: bool = False) -> ParsedOptions:
        """Parse a command line. The first positional argument ends the options unless `anywhere` is set.

        Raises OptionError.
        """
        parsed = ParsedOptions()
        rest = list(arguments)
        while rest:
            word = rest.pop(0)
            if word == "--":
                parsed.words += rest
                break
            if word.startswith("--"):
                self._long(word[2:], rest, parsed)
            elif word.startswith("-") and word != "-":
                self._short_options(word[1:], rest, parsed)
            else:
                parsed.words.append(word)
                if not anywhere:
                    parsed.words += rest
                    break
        return parsed

    def format(self, values: Mapping[str, str]) -> list[str]:
        """Return arguments that `parse` reads as these options."""
        flags = {(option.same_as or name, option.implied_value): name for name, option in self.options.items()}
        arguments = []
        for name, value in values.items():
            option = self.options[name]
            if option.implied_value:
                arguments.append(f"--{flags[name, value]}")
            elif option.value is ValueMode.NONE:
                arguments.append(f"--{name}")
            else:
                arguments.append(f"--{name}={value}")
        return arguments

    def help_text(self, sections: Mapping[str, str] = {}) -> str:
        """Return the help text, with one line per option. `sections` has the option names under each heading."""
        default_heading = "Other options" if sections else ""
        sections = {**sections, default_heading: "", "Help options": " ".join(HELP)}
        headings = {name: heading for heading, names in sections.items() for name in names.split()}
        rows: dict[str, list[str]] = {heading: [] for heading in sections}
        for name in sorted(self.options, key=str.lower):
            rows[headings.get(name, default_heading)].append(_help_line(self.options[name]))
        blocks = ([f"{heading}:", *lines] if heading else lines for heading, lines in rows.items() if lines)
        return "\n\n".join(map("\n".join, blocks))

    def usage_text(self) -> str:
        """Return all options on one line."""
        options = (option for option in self.options.values() if option.name not in HELP)
        return " ".join(f"[--{option.name}{_shown_value(option).strip('[]')}]" for option in options)

    def _long(self, text: str, rest: list[str], parsed: ParsedOptions) -> None:
        name, equals, value = text.partition("=")
        option = self._find(name)
        if option.value is ValueMode.NONE:
            if equals:
                raise OptionSyntaxError(f"option '--{option.name}' doesn't allow an argument")
        elif not equals and option.value is ValueMode.REQUIRED:
            if not rest:
                raise OptionSyntaxError(f"option '--{option.name}' requires an argument")
            value = rest.pop(0)
        parsed.put(*self.canonical(option.name, value))

    def _find(self, name: str) -> Option:
        """Look up an option by its full name or an unambiguous prefix."""
        if name in self.options:
            return self.options[name]
        matching = [option for option in self.options.values() if name and option.name.startswith(name)]
        if not matching:
            raise OptionSyntaxError(f"unrecognized option '--{name}'")
        if len({(option.same_as or option.name, option.implied_value) for option in matching}) > 1:
            names = " ".join(f"'--{option.name}'" for option in matching)
            raise OptionSyntaxError(f"option '--{name}' is ambiguous; possibilities: {names}")
        return matching[0]

    def _short_options(self, letters: str, rest: list[str], parsed: ParsedOptions) -> None:
        """Parse short options. Several may share one dash, and the last may be followed by its value."""
        while letters:
            letter = letters[0]
            letters = letters[1:]
            option = self._short.get(letter)
            if option is None:
                raise OptionSyntaxError(f"invalid option -- '{letter}'")
            if option.value is ValueMode.NONE:
                parsed.put(*self.canonical(option.name, ""))
                continue
            if not letters and option.value is ValueMode.REQUIRED:
                if not rest:
                    raise OptionSyntaxError(f"option requires an argument -- '{letter}'")
                letters = rest.pop(0)
            parsed.put(*self.canonical(option.name, letters))
            return


def used(*names: str, value: ValueMode = ValueMode.REQUIRED) -> list[Option]:
    """Return supported options from specifications of the form `name` or `name/x`, where x is the short option."""
    return [Option(name, short, value) for name, _, short in (spelling.partition("/") for spelling in names)]


def ignored(explanation: str, *names: str, value: ValueMode = ValueMode.REQUIRED) -> list[Option]:
    """Return options that cause only a warning. Use this only if ignoring them can neither change nor hide a result."""
    return [option._replace(meaning=OptionSupport.IGNORED, why=explanation) for option in used(*names, value=value)]


def refused(explanation: str, *names: str, value: ValueMode = ValueMode.REQUIRED) -> list[Option]:
    return [option._replace(meaning=OptionSupport.REFUSED, why=explanation) for option in used(*names, value=value)]


def table_of(values: str = "", flags: str = "", optional: str = "", others: Iterable[Option] = ()) -> OptionTable:
    """Return a table of supported options from the names of those with a required value, no value and an optional
    value.
    """
    return OptionTable(
        [
            *used(*values.split(), value=ValueMode.REQUIRED),
            *used(*flags.split(), value=ValueMode.NONE),
            *used(*optional.split(), value=ValueMode.OPTIONAL),
            *others,
        ]
    )
