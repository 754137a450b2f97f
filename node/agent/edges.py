"""The outside programs that an agent controls. The agent receives them when it is assembled."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from node.base.operator_programs import run_operator_program
from node.containers.runtime.factory import RuntimeKind, open_runtime
from node.containers.runtime.runtime import Runtime
from node.driver.start_forecasts import ComputeForecast, compute_in_child
from node.features.backup.volumes.restic import Restic
from node.features.ingress.caddy_process import CaddyProcess
from node.ledger.managed_etcd.etcd_process import EtcdProcess

RunProgram = Callable[[Sequence[str], Mapping[str, str], float], Awaitable[str]]


@dataclass(frozen=True, slots=True)
class Edges:
    """The runtime, etcd, restic, Caddy, the forecast and the power programs. tests/simulation substitutes each."""

    open_runtime: Callable[[RuntimeKind, Path, str, Sequence[str]], Awaitable[Runtime]]
    etcd: type[EtcdProcess]
    restic: type[Restic]
    caddy: type[CaddyProcess]
    compute_forecast: ComputeForecast
    run_power_program: RunProgram
    run_home_program: RunProgram = run_operator_program


INSTALLED = Edges(open_runtime, EtcdProcess, Restic, CaddyProcess, compute_in_child, run_operator_program)
