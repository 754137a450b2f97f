"""The Python client of Fofoca: submit commands, functions and workflows to any node of a cluster.

    with fofoca.Client() as client:
        print(client.submit("echo hello", image="busybox").wait().state)

    with fofoca.Executor(cpu=0.25) as pool:
        print(list(pool.map(abs, range(-3, 3))))

This package imports no other package of the repository, because it is also distributed alone. Its names are imported
on first use, because every command imports the package for its transport.
"""

lazy from fofoca.archives import ArchiveError
lazy from fofoca.async_client import AsyncClient, AsyncJob, AsyncWorkflow
lazy from fofoca.client import Client, Job, Workflow
lazy from fofoca.errors import (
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
lazy from fofoca.functions.executor import Executor
lazy from fofoca.functions.future import Future, as_completed
lazy from fofoca.functions.map_results import Results
lazy from fofoca.functions.pickling import Stored
lazy from fofoca.job_options import JobOptions
lazy from fofoca.results import ClusterOperation, Event, Identity, JobStatus, Node, Resources, Service, Task, Volume
lazy from fofoca.workflows import WorkflowError

__all__ = [
    "AgentUnreachable",
    "ApiProblem",
    "ArchiveError",
    "AsyncClient",
    "AsyncJob",
    "AsyncWorkflow",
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
    "Workflow",
    "WorkflowError",
    "as_completed",
]
__version__ = "0.11.0"
