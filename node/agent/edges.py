"""The outside programs that an agent controls. The agent receives them when it is assembled."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from node.base.operator_programs import run_operator_program
from node.containers.runtime.factory import RuntimeKind, open_runtime
from node.containers.runtime.runtime import Runtime
from node.driver.start_forecasts import ComputeForecast, compute_in_child
from node.ledger.managed_etcd.etcd_process import EtcdProcess

RunProgram = Callable[[Sequence[str], Mapping[str, str], float], Awaitable[str]]


@dataclass(frozen=True, slots=True)
class Edges:
    """The runtime, etcd, the forecast and the operator's programs. tests/simulation substitutes each."""

    open_runtime: Callable[[RuntimeKind, Path, str, Sequence[str]], Awaitable[Runtime]]
    etcd: type[EtcdProcess]
    compute_forecast: ComputeForecast
    run_power_program: RunProgram
    run_home_program: RunProgram = run_operator_program
    substitutes: Mapping[type, type] = frozendict()
    """The replacements for the classes through which features run their programs, such as restic and Caddy."""

    def program[T](self, kind: type[T]) -> type[T]:
        return self.substitutes.get(kind, kind)


INSTALLED = Edges(open_runtime, EtcdProcess, compute_in_child, run_operator_program)
