"""The arguments of `Executor` that it refuses, and the job options that restrict how calls share tasks."""

from collections.abc import Iterable, Mapping

from fofoca.client import Client
from fofoca.errors import InvalidArgument
from fofoca.functions.worker.risks import CODES
from fofoca.quantities import parse_duration

RESERVED_OPTIONS = (
    "array", "each_row", "each_line", "nodes", "tasks_per_node", "kind", "reuse", "dependency", "kill_on_invalid_dep",
)  # fmt: skip
PER_CALL_OPTIONS = ("retries", "time", "artifact", "artifacts", "hold", "begin", "fields")
"""The options whose meaning would change if calls shared a job."""
PER_TASK_OPTIONS = ("resume", "checkpoint_every", "retry_memory", "signal", "stop_signal", "oom_group")
"""The options that a worker cannot apply to each call of a batch."""
COLD_OPTIONS = ("retries", "artifact", "artifacts", "hold", "begin", "resume", "checkpoint_every", "sync")
"""The options that need a job for each call, which warm workers lack."""


def keep_warm_s(keep_warm: float | str | None, options: Mapping[str, object]) -> float:
    if keep_warm is None or keep_warm in (0, "0"):
        return 0.0
    if isinstance(keep_warm, bool):
        raise InvalidArgument("keep_warm", keep_warm, 'Use the time for which idle workers stay alive, such as "5m".')
    for name in COLD_OPTIONS:
        if options.get(name):
            raise InvalidArgument("option", name, "It needs a job for each call, so do not combine it with keep_warm.")
    text = f"{keep_warm:.6f}" if isinstance(keep_warm, float) else str(keep_warm)
    return parse_duration(text, "keep_warm")


def accepted_risks(codes: str | Iterable[str]) -> frozenset[str]:
    accepted = frozenset([codes] if isinstance(codes, str) else codes)
    for code in sorted(accepted.difference(CODES)):
        raise InvalidArgument("accept_risks", code, f"Use these codes: {', '.join(CODES)}.")
    return accepted


def check_arguments(
    client: object, parallelism: int | None, initializer: object, options: Mapping[str, object]
) -> None:
    if client is not None and not isinstance(client, Client):
        expected = "Pass a fofoca.Client, also in asynchronous code. To limit the tasks of `map`, use parallelism=."
        raise InvalidArgument("client", client, expected)
    for name in options.keys() & RESERVED_OPTIONS:
        raise InvalidArgument("option", name, "The Executor sets this option itself. Use Client.submit instead.")
    if parallelism is not None and parallelism < 1:
        raise InvalidArgument("parallelism", parallelism, "Use a number of at least 1.")
    if initializer is not None and not callable(initializer):
        raise InvalidArgument("initializer", initializer, "Pass a function, and its arguments in initargs=.")
