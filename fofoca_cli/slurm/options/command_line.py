"""Parse the command line of sbatch, srun and salloc into the options of each component of a job.

A colon separates components. Within one, the command line takes precedence over variables, these over the script's
directives, and these over the options that it inherits from the preceding component.
"""

from collections.abc import Mapping, Sequence
from itertools import zip_longest

from fofoca_cli.slurm.options.host_files import expand_host_files
from fofoca_cli.slurm.options.option_parser import OptionError, OptionTable, ParsedOptions, check_support
from fofoca_cli.slurm.options.sizes import MEMORY_OPTIONS

SEPARATOR = ":"
INHERITED = frozenset({
    "account", "begin", "chdir", "clusters", "comment", "deadline", "dependency", "error", "exact", "exclude", "export",
    "hold", "input", "job-name", "jobid", "kill-on-bad-exit", "label", "mpi", "nice", "open-mode", "output",
    "overlap", "preserve-env", "priority", "propagate", "qos", "quiet", "quit-on-interrupt", "reservation",
    "signal", "task-epilog", "task-prolog", "time", "time-min", "verbose", "wait", "whole",
})  # fmt: skip
"""The options that also apply to the following components. Each component has its own size and placement."""
OF_COMMAND = frozenset({
    "bell", "ignore-pbs", "immediate", "kill-command", "no-shell", "parsable", "test-only", "wrap",
})  # fmt: skip
"""The options that control the command itself, in whichever component they appear."""


def parse_components(
    table: OptionTable, arguments: Sequence[str], *, has_own_commands: bool = False
) -> list[ParsedOptions]:
    """Return each component's options and command as they were typed. Raises OptionError.

    A component without a command gets the next one. Only with `has_own_commands` does a colon also end a command.
    """
    components = [table.parse(arguments)]
    while SEPARATOR in (words := components[-1].words):
        end = words.index(SEPARATOR)
        if end and not has_own_commands:
            break
        components[-1].words = words[:end]
        components.append(table.parse(words[end + 1 :]))
    command: list[str] = []
    for component in reversed(components):
        command = component.words or command
        component.words = list(command)
    for component in components[1:]:
        for name in OF_COMMAND & component.values.keys():
            components[0].values.setdefault(name, component.values.pop(name))
    return components


def effective_options(
    table: OptionTable,
    typed: Sequence[ParsedOptions],
    from_variables: Mapping[str, str],
    directives: Sequence[ParsedOptions] = (),
) -> list[ParsedOptions]:
    """Return each component with the options from all sources. Raises OptionError for an unsupported option."""
    components = []
    inherited: dict[str, str] = {}
    for in_script, on_line in zip_longest(directives, typed, fillvalue=ParsedOptions()):
        check_support(on_line, table)
        check_support(in_script, table)
        values = expand_host_files(_merged(inherited, in_script.values, from_variables, on_line.values))
        _check_task_count(values)
        component = ParsedOptions(values, on_line.words)
        component.lists = {**in_script.lists, **on_line.lists}
        components.append(component)
        inherited = {name: value for name, value in values.items() if name in INHERITED}
    return components


def _merged(*sources: Mapping[str, str]) -> dict[str, str]:
    """Return the options of all sources, of which later ones take precedence. The memory options count as one."""
    merged: dict[str, str] = {}
    for source in sources:
        if not source.keys().isdisjoint(MEMORY_OPTIONS):
            merged = {name: value for name, value in merged.items() if name not in MEMORY_OPTIONS}
        merged |= source
    if len(merged.keys() & MEMORY_OPTIONS) > 1:
        raise OptionError("fatal: --mem, --mem-per-cpu, and --mem-per-gpu are mutually exclusive. Use only one.")
    return merged


def _check_task_count(options: Mapping[str, str]) -> None:
    """Raise OptionError if Slurm would derive several tasks per node from an option that is otherwise ignored."""
    if options.keys().isdisjoint(("nodes", "extra-node-info")) or options.keys() & {"ntasks", "ntasks-per-node"}:
        return
    for name in ("sockets-per-node", "cores-per-socket", "extra-node-info"):
        if not {"", "*", "1"}.issuperset(options.get(name, "").split(":")):
            raise OptionError(f"error: --{name} does not set the number of tasks. Add --ntasks or --ntasks-per-node.")
