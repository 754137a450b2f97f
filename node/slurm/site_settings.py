"""The cluster settings that change how the Slurm commands behave."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property, partial
from typing import Any, cast

from fofoca.documents import PartitionDocument, PolicyDocument
from fofoca.routes import DocumentApi
from node.command_support.released_agents import send_with_sizing

DEFAULT_PARTITION = "all"
"""The partition name that is shown when no partition is configured."""
COMPATIBLE_VARIABLE = "SLURM_FOFOCA_COMPATIBLE"
"""Set in a job that was submitted under the policy's `slurm_compatible`, so that its steps need no request."""
COMPATIBLE_OPTION = "slurm-compatible"
"""An internal option that is present in a submission under the policy's `slurm_compatible`."""

DEFAULT_MPI_OPTION = "default-mpi"
"""An internal option with the `mpi` setting of a submission's partition."""

SendRequest = Callable[[str, str, Any], Any]
"""Sends a request with a method, a path and a body. Returns the JSON response or raises ApiProblem."""


def is_compatible_job(variables: Mapping[str, str]) -> bool:
    """Return whether the job with this environment was submitted under the policy's `slurm_compatible`."""
    return COMPATIBLE_VARIABLE in variables


class Site(DocumentApi):
    """The API of a cluster for the duration of one command. Each kind of setting is fetched once, on first use."""

    def __init__(self, send_request: SendRequest) -> None:
        self._send_request = send_request

    def request(self, method: str, path: str, body: Any = None) -> object:
        return send_with_sizing(partial(self._send_request, method, path), body)

    @cached_property
    def slurm_compatible(self) -> bool:
        policies = cast("list[PolicyDocument]", self.list_settings_of_kind("policy"))
        return any(policy.get("slurm_compatible") for policy in policies)

    @cached_property
    def partitions(self) -> list[PartitionDocument]:
        return cast("list[PartitionDocument]", self.list_settings_of_kind("partition"))
