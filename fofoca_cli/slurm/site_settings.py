"""The cluster settings that change how the Slurm commands behave."""

from collections.abc import Callable
from functools import cached_property
from typing import Any, cast

from fofoca.documents import PartitionDocument
from fofoca.routes import DocumentApi

DEFAULT_PARTITION = "all"
"""The partition name that is shown when no partition is configured."""
DEFAULT_MPI_OPTION = "default-mpi"
"""An internal option with the `mpi` setting of a submission's partition."""

SendRequest = Callable[[str, str, Any], Any]
"""Sends a request with a method, a path and a body. Returns the JSON response or raises ApiProblem."""


class Site(DocumentApi):
    """The API of a cluster for the duration of one command. Each kind of setting is fetched once, on first use."""

    def __init__(self, send_request: SendRequest) -> None:
        self._send_request = send_request

    def request(self, method: str, path: str, body: Any = None) -> object:
        return self._send_request(method, path, body)

    @cached_property
    def partitions(self) -> list[PartitionDocument]:
        return cast("list[PartitionDocument]", self.list_settings_of_kind("partition"))
