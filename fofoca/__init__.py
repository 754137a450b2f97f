"""The Python client of Fofoca: submit commands, functions and workflows to any node of a cluster.

    with fofoca.Client() as client:
        print(client.submit("echo hello", image="busybox").wait().state)

    with fofoca.Executor(cpu=0.25) as pool:
        print(list(pool.map(abs, range(-3, 3))))

This package imports no other package of the repository, because it is also distributed alone. Its names are imported
on first use, because every command imports the package for its transport.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fofoca.archives import ArchiveError
    from fofoca.async_client import AsyncClient, AsyncJob
    from fofoca.client import Client, Job
    from fofoca.errors import (
        AgentUnreachable,
        ApiProblem,
        ClientError,
        ClusterWarning,
        Conflict,
        DependencyFailed,
        IncompleteResults,
        InvalidArgument,
        InvalidRequest,
        JobFailed,
        NoAgent,
        NotFound,
        OutcomeUnknown,
        OutOfMemory,
        PermissionDenied,
        PythonMismatch,
        RemoteError,
        ResultLost,
        SubmissionUnknown,
        Unavailable,
        UnsafeCall,
        WaitTimeout,
    )
    from fofoca.functions.executor import Executor
    from fofoca.functions.future import Future, as_completed
    from fofoca.functions.map_results import Results
    from fofoca.functions.pickling import Stored
    from fofoca.job_options import JobOptions
    from fofoca.results import ClusterOperation, Event, Identity, JobStatus, Node, Resources, Service, Task, Volume
    from fofoca.workflows import WorkflowError

__all__ = [
    "AgentUnreachable",
    "ApiProblem",
    "ArchiveError",
    "AsyncClient",
    "AsyncJob",
    "Client",
    "ClientError",
    "ClusterOperation",
    "ClusterWarning",
    "Conflict",
    "DependencyFailed",
    "Event",
    "Executor",
    "Future",
    "Identity",
    "IncompleteResults",
    "InvalidArgument",
    "InvalidRequest",
    "Job",
    "JobFailed",
    "JobOptions",
    "JobStatus",
    "NoAgent",
    "Node",
    "NotFound",
    "OutOfMemory",
    "OutcomeUnknown",
    "PermissionDenied",
    "PythonMismatch",
    "RemoteError",
    "Resources",
    "ResultLost",
    "Results",
    "Service",
    "Stored",
    "SubmissionUnknown",
    "Task",
    "Unavailable",
    "UnsafeCall",
    "Volume",
    "WaitTimeout",
    "WorkflowError",
    "as_completed",
]
__version__ = "0.11.0"
_MODULES = (
    "errors", "results", "job_options", "archives", "workflows", "client", "functions.future", "functions.executor",
    "async_client",
)  # fmt: skip
"""The modules that define the public names, the cheapest to import first."""

if not TYPE_CHECKING:  # Type checkers would otherwise accept any attribute.

    def __getattr__(name):
        from importlib import import_module

        if name in __all__:
            for module in _MODULES:
                value = getattr(import_module(f"fofoca.{module}"), name, None)
                if value is not None:
                    globals()[name] = value
                    return value
        raise AttributeError(f"module 'fofoca' has no attribute {name!r}")

    def __dir__():
        return __all__
