"""Generate the fofoca(1) man page from the command definitions."""

import inspect

import click

from node.base.version import version
from tools.generate.command_reference import sections


def _escape(text: str) -> str:
    """Escape text for troff."""
    lines = inspect.cleandoc(text.replace("\b", "")).replace("\\", "\\e").replace("-", "\\-").split("\n")
    return "\n".join(f"\\&{line}" if line.startswith((".", "'")) else line for line in lines)


def page() -> str:
    parts = [
        f'.TH FOFOCA 1 "" "fofoca {version()}"',
        ".SH NAME\nfofoca \\- masterless cluster scheduler",
        ".SH SYNOPSIS\n.B fofoca\n.I COMMAND\n[\\fIOPTION\\fR ...]",
    ]
    for title, commands in sections().items():
        parts.append(f".SH {title.upper()}")
        for path, command in commands:
            context = click.Context(command, info_name=f"fofoca {path}")
            usage = " ".join(command.collect_usage_pieces(context))
            parts.append(f".SS {_escape(f'fofoca {path} {usage}')}\n{_escape(command.help or '')}")
            for parameter in command.params:
                record = parameter.get_help_record(context)
                if record:
                    flags, help_text = record
                    parts.append(f".TP\n.B {_escape(flags)}\n{_escape(help_text) or 'See above.'}")
    return "\n".join(parts) + "\n"
