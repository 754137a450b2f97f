"""Generate docs/reference/cli.md from the command definitions.

Run `python -m tools.generate` to update the page. A test checks that it is current.
"""

import inspect
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path

import click

from fofoca_cli.command_tree import find, walk
from fofoca_cli.commands.submit import submit
from fofoca_cli.commands.update import update
from fofoca_cli.grammar import ALIASES, SECTIONS, VERB_ALIASES, VERBS
from fofoca_cli.options.job import COMMON, JobCommand, command_line_rows, groups, parameter
from fofoca_cli.program import program
from fofoca_cli.support import connect
from scheduler.model.options import OPTIONS

PAGE = Path(__file__).parents[2] / "docs/reference/cli.md"

INTRODUCTION = """\
# Command-line reference

This page is generated from `fofoca COMMAND --help` by `python -m tools.generate`.
Run `fofoca --version` to see your version.

## Grammar

A command is `fofoca NOUN VERB`, or one of a few shortcuts. Objects have the verbs `ls`, `show`, `create`, `rm` and
`logs` where these apply, and some of their own. Every noun also accepts these aliases: {aliases}.
Docker's forms `ls -a`, `-o json`, `create --name NAME IMAGE` and `scale NAME=N` work too.

A job is named by its ID, by its name, or by `last` for your newest job. A name refers to your own batch jobs. If
several have it, a command that only reads uses the newest and says so. Any other command requires that only one of them
is unfinished, or lists their IDs.

Options that a usage line names are described once, either before the commands of their noun or here:

{common_options}
## Selecting a cluster

{find}

Commands that send requests to the cluster generally accept `--node-api URL` and `--ca-file FILE`. They also accept
`--accept-risk CODE`, which permits a [risky operation](../guides/volumes.md#risky-operations) and can be repeated.

## Output and exit codes

Results go to stdout, and all other messages go to stderr. For a job, `submit` prints only its ID. `--json` prints one
JSON document, or one per line for `events`. Write CPU as `250m` or `1.5` (cores), sizes as `64M` or `2G` (powers of
1024), and durations as `60s`, `5m`, `1h30m` or `01:30:00`. An error message starts with `fofoca:`. The exit codes are:

| code | meaning |
|---|---|
| 0 | Success. For `wait`, every task succeeded. |
| 1 | For `wait`, a task did not succeed. For other commands, the request was valid but failed. |
| 2 | Refused: unknown ID or option, invalid value, permission denied, or no agent or quorum. |
| 3 | For `agent`, a [name conflict](../operations/maintenance.md#name-and-number-conflicts), or a final removal. |
| 70 | Internal error. Set `FOFOCA_DEBUG=1` for a traceback. |
| 74 | Output or results are missing or differ from a local run, or output cannot be written. The reason is on stderr. |
| 75 | The agent, or the only node that has the information, did not respond. Retry later. |
| 76 | A change may or may not have taken effect. Check the result before you repeat the command. |
| 124 | For `wait`, the timeout expired. |
| 130 | Interrupted. |
| 141 | The reader closed the output pipe. |

`run`, `exec` and `lab exec` return the exit code of the command that they ran. `run` returns 74 only if that code is 0.

## Options of a job

`submit`, `run` and `service deploy` accept all of these options. `update` accepts the options that can be changed on an
active job.
"""
GLOBAL_OPTIONS = ("--node-api", "--ca-file")
"""Options shared by all commands, which the page describes only once."""
COMMON_OPTIONS = {
    r"--json: Print (the \w+ as )?JSON\.": ("--json", "Print JSON."),
    r"--owner \w+: (List only this user's .+|.+ \(operators only\)\.)": (
        "--owner USER",
        "List only this user's objects, or act on them. Only operators can name another user.",
    ),
    r"--wide: Do not shorten tables to fit the terminal\.": ("--wide", "Do not shorten tables to fit the terminal."),
    r"--help-all: .+": ("--help-all", "Show all options."),
}
"""The options that the introduction describes, by a pattern for the help that this description replaces."""
JOB_PAGE_SECTIONS = (
    "limits", "networking", "files", "security", "life", "life.health",
    "gang", "placement", "queueing", "notify", "script",
)  # fmt: skip
"""The parts of a job that have a generated table in job-options.md."""
SHARING_COMMANDS_MIN = 3
"""An option is described once for a noun if this many of its commands have the same help for it."""

HelpRecord = tuple[str, str]
"""An option's spellings and its help text."""


def markdown() -> str:
    aliases = ", ".join(f"`{alias}` for `{verb}`" for alias, verb in VERB_ALIASES.items())
    introduction = INTRODUCTION.format(
        find=_paragraphs(connect.__doc__ or ""), aliases=aliases, common_options=_table(COMMON_OPTIONS.values())
    )
    parts = [introduction, *_job_options()]
    for title, described in sections().items():
        parts.append(f"## {title}\n")
        for noun, noun_commands in groupby(described, key=lambda entry: entry[0].split()[0]):
            parts += _format_noun(noun, dict(noun_commands))
    return "\n".join(parts)


def _job_options() -> Iterator[str]:
    """Yield a section for each option group in the help. Options that another page describes get only a link."""
    options = {option.name: option for option in submit.params if isinstance(option, click.Option)}
    links = _field_table_links()
    for title, names in groups().items():
        yield f"### {'Common options' if title == COMMON else title}\n"
        records = []
        linked_spellings: dict[str, list[str]] = {}
        for name in names:
            record = _help_record(options[name], submit)
            if title != COMMON and name in links:
                linked_spellings.setdefault(links[name], []).append(f"`{record[0]}`")
            else:
                records.append(record)
        for link, spellings in linked_spellings.items():
            yield f"See {link} for {', '.join(spellings)}.\n"
        if records:
            yield _table(records)


def _field_table_links() -> dict[str, str]:
    """Return a link for each parameter whose help is in a table that tools/generate/http_reference.py generates."""
    links = {}
    for row in command_line_rows(OPTIONS):
        section, _, _ = row.field.rpartition(".")
        if section in JOB_PAGE_SECTIONS:
            anchor = section.removeprefix("life.")
            links[parameter(row.name)] = f"[{anchor}](job-options.md#{anchor})"
        elif not section:
            links[parameter(row.name)] = "the [top-level fields](http-api.md#post-v1jobs)"
    return links


def commands() -> Iterator[tuple[str, click.Command]]:
    """Yield each command once, with its main spelling, in the order of the help."""
    paths = dict(walk(program))
    main_paths = {command: path for path, command in reversed(paths.items())}
    for noun, verbs in VERBS.items():
        for verb in verbs:
            path = f"{noun} {verb}"
            if main_paths[paths[path]].startswith(f"{noun} "):
                main_paths[paths[path]] = path
    yield from ((path, command) for path, command in paths.items() if main_paths[command] == path)


def sections() -> dict[str, list[tuple[str, click.Command]]]:
    by_title = {}
    for title, first_words in SECTIONS.items():
        by_title[title] = [(path, command) for path, command in commands() if path.split()[0] in first_words]
    return by_title


def _other_spellings(path: str, command: click.Command) -> list[str]:
    candidates = [*(f"{noun} {verb}" for noun, verbs in VERBS.items() for verb in verbs), *ALIASES]
    return [candidate for candidate in candidates if candidate != path and find(candidate) is command]


def _format_noun(noun: str, noun_commands: dict[str, click.Command]) -> Iterator[str]:
    """Yield the options that several commands of a noun share, and then the commands."""
    counts = Counter(record for command in noun_commands.values() for record in _own_options(command))
    shared: dict[str, str] = {}
    for (spellings, text), count in counts.most_common():
        # A usage line has only the spellings, so they must identify one description.
        if count >= SHARING_COMMANDS_MIN and spellings not in dict(COMMON_OPTIONS.values()):
            shared.setdefault(spellings, text)
    if shared:
        yield f"### Shared options of `fofoca {noun}`\n"
        yield _table(shared.items())
    for path, command in noun_commands.items():
        yield _format_command(path, command, described={*COMMON_OPTIONS.values(), *shared.items()})


def _format_command(path: str, command: click.Command, described: set[HelpRecord]) -> str:
    """Format a command. The options in `described` appear in its usage line instead of its table."""
    records = _own_options(command)
    table_records = [record for record in records if record not in described]
    usage_options = [f"[{record[0].split(', ')[-1]}]" for record in records if record in described]
    if table_records or _takes_job(command):
        usage_options.append("[OPTIONS]")
    usage = " ".join(["fofoca", path, *command.collect_usage_pieces(click.Context(command))])
    usage = usage.replace(" [OPTIONS]", "".join(f" {option}" for option in usage_options))
    lines = [f"### `fofoca {path}`\n", f"    {usage}\n", _text(command.help or ""), ""]
    if others := _other_spellings(path, command):
        lines += [f"Also: {', '.join(f'`fofoca {spelling}`' for spelling in others)}.", ""]
    if isinstance(command, JobCommand):
        lines.append("Accepts the [job options](#options-of-a-job).\n")
    elif _takes_job(command):
        names = ", ".join(f"`{option.opts[0]}`" for option in _shown_options(command) if _is_job_option(option))
        lines.append(f"Accepts the [job options](#options-of-a-job): {names}.\n")
    if table_records:
        lines.append(_table(table_records))
    return "\n".join(lines)


def _own_options(command: click.Command) -> list[HelpRecord]:
    """Return the help of a command's options, without the global options and the job options."""
    options = [option for option in _shown_options(command) if option.opts[0] not in GLOBAL_OPTIONS]
    if _takes_job(command):
        options = [option for option in options if not _is_job_option(option)]
    return [_help_record(option, command) for option in options]


def _shown_options(command: click.Command) -> list[click.Option]:
    return [option for option in command.params if isinstance(option, click.Option) and not option.hidden]


def _is_job_option(option: click.Option) -> bool:
    return any(option.name in names for names in groups().values())


def _takes_job(command: click.Command) -> bool:
    return isinstance(command, JobCommand) or command is update


def _help_record(option: click.Option, command: click.Command) -> HelpRecord:
    spellings, text = option.get_help_record(click.Context(command)) or ("", "")
    for pattern, common_record in COMMON_OPTIONS.items():
        if re.fullmatch(pattern, f"{spellings}: {text}"):
            return common_record
    # Click's "INTEGER RANGE" reads like a value such as 1-5.
    return spellings.replace("INTEGER RANGE", "N").replace("FLOAT RANGE", "FLOAT"), " ".join(text.split())


def _table(records: Iterable[HelpRecord]) -> str:
    lines = ["| option | meaning |", "|---|---|"]
    for spellings, text in records:
        cells = [cell.replace("|", r"\|") for cell in (f"`{spellings}`", text)]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def _text(docstring: str) -> str:
    """Convert help text to Markdown. Paragraphs that click does not wrap become code blocks."""
    return "\n\n".join(_block(block) for block in inspect.cleandoc(docstring).split("\n\n"))


def _block(text: str) -> str:
    if not text.startswith("\b"):
        return text
    return "\n".join(f"    {line}" for line in text.split("\n")[1:])


def _paragraphs(docstring: str) -> str:
    """Return a module docstring without its first paragraph."""
    return inspect.cleandoc(docstring).split("\n\n", 1)[1]
