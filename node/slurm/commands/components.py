"""Run srun on the components of a heterogeneous job, as in `srun A : B` or `srun --het-group=0-1 A`.

Each component runs its own step.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator, Sequence

from node.base.notation.job_components import VARIABLE, component_variables
from node.base.notation.task_ranges import parse_ranges
from node.slurm.commands.step import FORWARDED_SIGNALS
from node.slurm.option_parser import OptionError, ParsedOptions
from node.slurm.sbatch_options import SRUN
from node.slurm.steps import PROGRAM, kills_on_bad_exit

GROUP = ("--het-group", "--pack-group")


def run_on_components(arguments: Sequence[str], parsed: ParsedOptions) -> int | None:
    """Run one step per component and return the highest exit code.

    Returns None if there is only one step, which the caller must run. For a single component, the environment is first
    updated to name its nodes.
    """
    if VARIABLE not in os.environ or not (":" in parsed.words or "het-group" in parsed):
        return None
    runs = list(_runs(arguments))
    if len(runs) > 1:
        return _run_concurrently(
            [[PROGRAM, f"{GROUP[0]}={index}", *words] for index, words in runs], kills_on_bad_exit(parsed)
        )
    try:
        os.environ.update(component_variables(os.environ, runs[0][0]))
    except KeyError:
        raise OptionError(f"error: Attempt to run a job step with het group value of {runs[0][0]}") from None
    return None


def _runs(arguments: Sequence[str]) -> Iterator[tuple[int, list[str]]]:
    """Yield each selected component's index and arguments. By default, the nth command runs on the nth component."""
    groups: list[list[str]] = [[]]
    for word in arguments:
        if word == ":":
            groups.append([])
        else:
            groups[-1].append(word)
    for position, words in enumerate(groups):
        named = SRUN.parse(words).get("het-group", str(position))
        for first, last in parse_ranges(named, "het-group"):
            yield from ((index, list(_without_group(words))) for index in range(first, last + 1))


def _without_group(words: Sequence[str]) -> Iterator[str]:
    is_value = False
    for word in words:
        if not is_value and not word.startswith(GROUP):
            yield word
        is_value = word in GROUP


def _run_concurrently(commands: Sequence[Sequence[str]], kill_on_failure: bool) -> int:
    """Run the commands concurrently. They receive terminal signals directly, and only the first one reads stdin."""
    running: dict[int, subprocess.Popen[bytes]] = {}
    for command in commands:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL if running else None)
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
        highest = max(highest, code if code >= 0 else 128 - code)
        running.pop(pid).returncode = code
        if code and kill_on_failure:
            forward_signal(signal.SIGTERM, None)
    return highest
