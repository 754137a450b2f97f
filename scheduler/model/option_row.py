"""The row type of the option table in options.py, and the syntax of option values."""

import enum
from typing import NamedTuple


class FastPath(enum.IntEnum):
    """The most that may be skipped when the short tasks of an array start. Each value includes the preceding ones."""

    NONE = 0
    """The home node sends each task separately, and the agent sets it up and monitors it."""
    RANGE = 1
    """Tasks are sent in ranges, and may share a container if the job allows that.

    Such a task starts before the home node and the node's monitors have a record of it. It must tolerate running twice,
    and must need no resource assignment or monitoring of its own.
    """
    TEMPLATE = 2
    """Each task of a range may also get a new container from one template, without any setup by the agent."""


RANGE = FastPath.RANGE
TEMPLATE = FastPath.TEMPLATE


class Value(NamedTuple):
    """The command-line syntax of an option's value."""

    form: str = "text"
    """The name of the value's parser in fofoca_cli/options/forms.py."""
    shown: str = ""
    """The placeholder for the value in the help."""
    low: int | None = None
    high: int | None = None
    choices: tuple[str, ...] = ()
    many: bool = False
    """Whether the option can be repeated."""


class Option(NamedTuple):
    """One row of the option table, which maps a command-line option to an API field.

    `compose`, `docker` and `slurm` give the name of the equivalent option in those tools, if it has the same meaning
    and syntax.
    """

    name: str
    """The option of `fofoca submit`, or "" for an API-only field.

    An option that sets several fields has one row per field, and the first row defines the option.
    """
    field: str
    """The path of the field in the body of POST /v1/jobs."""
    value: Value
    help: str
    """The text for `--help`."""
    details: str = ""
    """Additional text that the manual appends to `help`."""
    default: str = ""
    """A description of the effective default, for a field whose default value is empty."""
    needs: tuple[str, str] | None = None
    """The node label, and the feature listed in it, that a node must have if the field is not at its default."""
    missing_reason: str = ""
    """The reason that is shown for a node without that feature."""
    live: bool = False
    """Whether `fofoca job update` can change the option."""
    since: int = 0
    """The cluster version that introduced the option, if the previous release lacks it. See `cluster_version.py`."""
    fast: FastPath = FastPath.NONE
    """The fastest way to start a task that uses the option. A section's row and the field's row must both allow it."""
    defines: bool = False
    """Whether the option is part of a job's definition. After a change, a rerun also repeats the finished tasks."""
    common: bool = False
    """Whether the help lists the option first, among the common options."""
    short: str = ""
    compose: str = ""
    docker: str = ""
    slurm: str = ""


def number(low: int | None = None, high: int | None = None, metavar: str = "") -> Value:
    """Return the syntax of an integer with optional bounds."""
    return Value("number", metavar, low, high)


def choice(*choices: str) -> Value:
    return Value("choice", choices=choices)


def text(metavar: str) -> Value:
    return Value("text", metavar)


def many(metavar: str, form: str = "text") -> Value:
    """Return the syntax of a repeatable option, which adds one value each time it is given."""
    return Value(form, metavar, many=True)


FLAG = Value("flag")
CORES = Value("cores", "CORES")
SIZE = Value("size", "SIZE")
TIME = Value("time", "TIME")
SAME_OPTION = Value("together")
"""Marks a field that is set by the preceding row with the same option name."""
API_ONLY = Value("none")
