"""Parse the `#SBATCH` directives of a batch script, and validate the script."""

import json
import shlex
from collections.abc import Iterator

from fofoca_cli.slurm.options.option_parser import OptionError, ParsedOptions
from fofoca_cli.slurm.options.sbatch_options import SBATCH

SCRIPT_BYTES_MAX = 4 << 20
DIRECTIVE = "#SBATCH"
NEXT_COMPONENT = (["hetjob"], ["packjob"])
"""The directives that separate the components of a heterogeneous job."""


def script_components(script: str) -> list[ParsedOptions]:
    """Return the options that the `#SBATCH` lines set, for each component of the job. Raises OptionError."""
    components: list[list[str]] = [[]]
    for words in _directives(script):
        if words in NEXT_COMPONENT:
            components.append([])
        else:
            components[-1] += words
    options = [SBATCH.parse(words, anywhere=True) for words in components]
    for parsed in options:
        if parsed.words:
            raise OptionError(f"error: Invalid directive found in batch script: {parsed.words[0]}")
    return options


def _directives(script: str) -> Iterator[list[str]]:
    """Yield the arguments of each `#SBATCH` line before the first command. Raises OptionError for invalid quoting."""
    for number, line in leading_comments(script):
        if not line.startswith(DIRECTIVE):
            continue
        arguments = line.removeprefix(DIRECTIVE)
        if arguments and not arguments.startswith((" ", "\t", "-")):  # as in Slurm, `#SBATCH--mem=1G` is a directive
            continue
        try:
            # As in a shell, a '#' after whitespace starts a comment.
            yield shlex.split(arguments, comments=True)
        except ValueError as error:
            raise OptionError(f"line {number} of the script: {error}: {line.strip()!r}") from None


def leading_comments(script: str) -> Iterator[tuple[int, str]]:
    """Yield the lines before the first command."""
    for number, line in enumerate(script.split("\n"), 1):
        if line.strip() and not line.lstrip().startswith("#"):
            return
        yield number, line.rstrip("\r")


def is_script(head: bytes) -> bool:
    """Return whether a file starts with `#!` in any encoding, even one that the kernel cannot execute."""
    return head.decode(json.detect_encoding(head), "replace").startswith("#!")


def check_script(content: bytes) -> str:
    """Return a script's text.

    Raises OptionError, with `sbatch`'s message where it has one, if the script cannot run.
    """
    if len(content) > SCRIPT_BYTES_MAX:
        raise OptionError(f"Batch script is larger than {SCRIPT_BYTES_MAX >> 20} MiB")
    if not content.strip():
        raise OptionError(f"Batch script {'contains only whitespace' if content else 'is empty'}!")
    if is_script(content[:16]) and not content.startswith(b"#!"):
        raise OptionError(
            "The kernel cannot read the batch script's #! line. Save it as UTF-8 without a byte order mark."
        )
    if b"\0" in content:
        raise OptionError("Batch script contains NUL characters. To run a binary program, use --wrap.")
    if not content.startswith(b"#!"):
        raise OptionError(
            "This does not look like a batch script.  The first\n"
            "line must start with #! followed by the path to an interpreter.\n"
            "For instance: #!/bin/sh"
        )
    if b"\r\n" in content:
        raise OptionError("Batch script contains DOS line breaks (\\r\\n)\ninstead of expected UNIX line breaks (\\n).")
    if b"\r" in content.partition(b"\n")[0]:
        raise OptionError("Batch script contains Mac line breaks (\\r)\ninstead of expected UNIX line breaks (\\n).")
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise OptionError(f"Batch script, line {line} is not valid UTF-8. Save the script as UTF-8.") from None
