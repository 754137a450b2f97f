"""The outside programs that an agent controls. The agent receives them when it is assembled."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from node.backup.volumes.restic import Restic
from node.containers.runtime.factory import RuntimeKind, open_runtime
from node.containers.runtime.runtime import Runtime
from node.driver.start_forecasts import ComputeForecast, compute_in_child
from node.gateway.ingress.caddy_process import CaddyProcess
from node.ledger.managed_etcd.etcd_process import EtcdProcess


@dataclass(frozen=True, slots=True)
class Edges:
    """The container runtime, etcd, restic, Caddy and the forecast. tests/simulation has a substitute for each."""

    open_runtime: Callable[[RuntimeKind, Path, str, Sequence[str]], Awaitable[Runtime]]
    etcd: type[EtcdProcess]
    restic: type[Restic]
    caddy: type[CaddyProcess]
    compute_forecast: ComputeForecast


INSTALLED = Edges(open_runtime, EtcdProcess, Restic, CaddyProcess, compute_in_child)
