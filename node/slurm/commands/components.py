"""Run srun on the components of a heterogeneous job, as in `srun A : B` or `srun --het-group=0-1 A`.

Each component runs its own step, and the steps share one rank space.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence

from node.base.notation.job_components import VARIABLE, step_environment
from node.base.notation.task_ranges import parse_ranges
from node.slurm.commands.step_parts import FORWARDED_SIGNALS
from node.slurm.options.option_parser import OptionError, ParsedOptions
from node.slurm.options.sbatch_options import SRUN
from node.slurm.options.steps import PROGRAM, RANKS_VARIABLE, SlurmAllocation, kills_on_bad_exit, step_request

GROUP = ("--het-group", "--pack-group")


def run_on_components(arguments: Sequence[str], parsed: ParsedOptions, program: str = PROGRAM) -> int | None:
    """Run one step per component and return the highest exit code.

    Returns None if there is only one step, which the caller must run. For a single component, the environment is first
    updated to name its nodes.
    """
    if VARIABLE not in os.environ or not (":" in parsed.words or "het-group" in parsed):
        return None
    runs = list(_runs(arguments))
    if len(runs) > 1:
        task_counts = [
            step_request(SRUN.parse(words), SlurmAllocation.read(_variables(index))).tasks for index, words in runs
        ]
        commands = []
        for position, (index, words) in enumerate(runs):
            first_rank = sum(task_counts[:position])
            rank_variables = {RANKS_VARIABLE: f"{first_rank},{sum(task_counts)}"}
            commands.append(([program, f"--het-group={index}", *words], rank_variables))
        return _run_concurrently(commands, kills_on_bad_exit(parsed))
    component, _ = runs[0]
    variables = _variables(component)
    os.environ.clear()
    os.environ.update(variables)
    return None


def _variables(component: int) -> dict[str, str]:
    """Return the environment for a step on one component. Raises OptionError if the component does not exist."""
    try:
        return step_environment(os.environ, component)
    except KeyError:
        raise OptionError(f"error: Attempt to run a job step with het group value of {component}") from None


def split_commands(arguments: Sequence[str]) -> list[list[str]]:
    """Split srun's arguments at each colon. Options without a command use the next command, as in `-n1 : -n2 prog`."""
    groups: list[list[str]] = [[]]
    for word in arguments:
        if word == ":":
            groups.append([])
        else:
            groups[-1].append(word)
    command: list[str] = []
    for words in reversed(groups):
        own_command = SRUN.parse(words).words
        if own_command:
            command = own_command
        else:
            words += command
    return groups


def _runs(arguments: Sequence[str]) -> Iterator[tuple[int, list[str]]]:
    """Yield each selected component's index and arguments. By default, the nth command runs on the nth component."""
    for position, words in enumerate(split_commands(arguments)):
        selection = SRUN.parse(words).get("het-group", str(position))
        for first, last in parse_ranges(selection, "het-group"):
            yield from ((index, list(_without_group(words))) for index in range(first, last + 1))


def _without_group(words: Sequence[str]) -> Iterator[str]:
    is_value = False
    for word in words:
        if not is_value and not word.startswith(GROUP):
            yield word
        is_value = word in GROUP


def _run_concurrently(commands: Sequence[tuple[Sequence[str], Mapping[str, str]]], kill_on_failure: bool) -> int:
    """Run the commands concurrently, each with its additional variables.

    They receive terminal signals directly, and only the first one reads stdin.
    """
    running: dict[int, subprocess.Popen[bytes]] = {}
    for command, variables in commands:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL if running else None, env={**os.environ, **variables}
        )
        running[process.pid] = process

    def forward_signal(number: int, _frame: object) -> None:
        for process in list(running.values()):
            process.send_signal(number)

    for number in FORWARDED_SIGNALS:
        signal.signal(number, signal.SIG_IGN if number == signal.SIGINT else forward_signal)
    highest = 0
    while running:
        pid, status = os.wait()
        code = os.waitstatus_to_exitcode(status)
        highest = max(highest, code if code >= 0 else 128 - code)  # As in a shell, signal N gives 128 + N.
        running.pop(pid).returncode = code
        if code and kill_on_failure:
            forward_signal(signal.SIGTERM, None)
    return highest
