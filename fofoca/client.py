"""The blocking client."""

import codecs
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, Self, SupportsInt, Unpack, cast

from fofoca import environments
from fofoca.discovery import Selection, select_agents
from fofoca.documents import ContainerDocument, NamedJobsDocument, ProjectBody, ProjectDocument
from fofoca.errors import ClientError, InvalidArgument
from fofoca.failover import RETRY_S, Failover
from fofoca.files import Progress
from fofoca.job_body import Command
from fofoca.job_options import JobOptions
from fofoca.local_lab import read_lab
from fofoca.operations import LogPosition, Operations, Stream, event_position
from fofoca.requirements import Pip
from fofoca.reruns import Rerun, rerun_of
from fofoca.results import ClusterOperation, Event, Identity, JobStatus, Node, Service, Task, Volume
from fofoca.routes import API
from fofoca.steps import Operation, Send, Sleep, Step
from fofoca.submitter import is_local
from fofoca.workflow_submission import submit_workflow


def job_number(job_id: SupportsInt) -> int:
    """Convert a job or its ID to a number. Raises InvalidArgument for any other value."""
    try:
        return int(job_id)
    except TypeError, ValueError:
        expected = "Pass a job ID such as 12001. To find jobs by name, use `jobs(name=...)`."
        raise InvalidArgument("job", job_id, expected) from None


def connect(
    url: str | Sequence[str],
    token: str,
    ca_file: str | os.PathLike[str],
    cluster: str,
    retry_timeout: float,
    progress: Progress | None,
    accept_risks: str | Sequence[str],
) -> Operations:
    """Select a cluster and return its operations. Nothing is sent yet."""
    urls = tuple(filter(None, [url] if isinstance(url, str) else url))
    selection = Selection(urls, token, os.fspath(ca_file), cluster)
    agents = select_agents(selection, read_lab())
    consent = accept_risks if isinstance(accept_risks, str) else ",".join(accept_risks)
    return Operations(Failover(agents, retry_timeout, consent=consent), progress, is_local=is_local(agents.addresses))


def run_blocking[Result](cluster: Failover, operation: Operation[Result]) -> Result:
    """Perform the steps of an operation in the calling thread, and return its result."""
    try:
        step = next(operation)
        while True:
            try:
                outcome = _perform(cluster, step)
            except ClientError as error:
                step = operation.throw(error)
            else:
                step = operation.send(outcome)
    except StopIteration as stop:
        result: Result = stop.value
        return result


def _perform(cluster: Failover, step: Step) -> Any:
    if isinstance(step, Send):
        method, target, body, headers, timeout_s = step.request
        return cluster.agents(step.address).request(method, target, body, headers=headers, read_timeout_s=timeout_s)
    if isinstance(step, Sleep):
        return time.sleep(step.seconds)
    return step.function()


class Client:
    """A connection to a cluster through any of its nodes. Threads can share a client.

    Without arguments, the client finds the cluster as the command line does. `url` is the address of one node or of
    several. `cluster` is the name of a stored `fofoca login`. `retry_timeout` is the number of seconds for which a
    request is retried while nodes are unreachable. `progress` is called during each upload and download with its
    name, the number of bytes transferred, and the total number of bytes or 0 if that is not known yet. `accept_risks`
    has the codes of the risks that all requests accept, such as `ephemeral-volume`. Other risks raise `Conflict`.

    All methods raise subclasses of `ClientError`.
    """

    def __init__(
        self,
        url: str | Sequence[str] = "",
        *,
        token: str = "",
        ca_file: str | os.PathLike[str] = "",
        cluster: str = "",
        retry_timeout: float = RETRY_S,
        progress: Progress | None = None,
        accept_risks: str | Sequence[str] = (),
    ) -> None:
        self._operations = connect(url, token, ca_file, cluster, retry_timeout, progress, accept_risks)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        """Do nothing. Each request has its own connection, and jobs continue without the client."""

    def _run[Result](self, operation: Operation[Result]) -> Result:
        return run_blocking(self._operations.cluster, operation)

    @property
    def urls(self) -> list[str]:
        """The addresses of the nodes that the client knows, starting with the preferred one."""
        return [address.label for address in self._operations.cluster.addresses]

    def whoami(self) -> Identity:
        """Return the authenticated user and the node that responded."""
        return self._run(self._operations.whoami())

    def submit(
        self,
        command: Command = (),
        *,
        pip: Pip | None = None,
        sync: bool = False,
        rerun: SupportsInt | None = None,
        start_from: str | Sequence[str] = (),
        no_resume: bool = False,
        **options: Unpack[JobOptions],
    ) -> Job:
        """Submit a job, after uploading its files. A string is run with `sh -c`.

        `pip` names Python packages for the command, as in `Executor`. The call waits until they are installed.
        `sync` starts the job in a copy of the current directory. `Job.download` then merges its results into that.
        `rerun` is an earlier run. Only its missing and outdated tasks then run, or all tasks of the step `start_from`.
        They continue from their checkpoints, unless `no_resume` is true.

        A lost response never causes a second job. Raises SubmissionUnknown if the node that received the request
        stays unreachable.
        """
        earlier = rerun_of(rerun, start_from, no_resume)
        return Job(self, self._run(environments.submit(self._operations, command, options, pip, sync, earlier)))

    def submit_workflow(
        self,
        workflow: str | os.PathLike[str] | Mapping[str, Any],
        *,
        rerun: SupportsInt | None = None,
        start_from: str | Sequence[str] = (),
        no_resume: bool = False,
    ) -> Workflow:
        """Submit all steps of a workflow or none, and return their jobs by name.

        `workflow` is the path of a TOML file, or a dictionary with the same structure. `rerun`, `start_from` and
        `no_resume` are as in `submit`.
        """
        accepted = self._run(submit_workflow(self._operations, workflow, rerun_of(rerun, start_from, no_resume)))
        return Workflow(self, accepted)

    def job(self, job_id: SupportsInt, *, this_run: bool = False) -> Job:
        """Return a handle for a job or a workflow, without a request. `this_run` excludes the job's other runs."""
        return Job(self, job_number(job_id), this_run=this_run)

    def jobs(self, *, state: str | None = None, name: str | None = None, owner: str | None = None) -> list[JobStatus]:
        """List the jobs that the user may see. `state` is a comma-separated list, such as "pending,running"."""
        return self._run(self._operations.jobs(state=state, name=name, owner=owner))

    def events(
        self,
        *,
        job: SupportsInt | None = None,
        kinds: Iterable[str] = (),
        since: float | None = None,
        follow: bool = False,
        this_run: bool = False,
    ) -> Iterator[Event]:
        """Yield the latest 1,000 events, or all since a Unix time. With `follow`, then yield new events forever."""
        position = event_position(job, kinds, since, this_run=this_run)
        while True:
            events = self._run(self._operations.next_events(position, follow))
            if not events and not follow:
                return
            yield from events

    def nodes(self) -> list[Node]:
        """List the nodes and their resources."""
        return self._run(self._operations.nodes())

    def deploy(
        self,
        service: str,
        command: Command = (),
        *,
        replicas: int = 1,
        shared_volumes: bool = False,
        **options: Unpack[JobOptions],
    ) -> Service:
        """Create or update a service, without waiting for the rollout."""
        return self._run(self._operations.deploy(service, command, replicas, options, shared_volumes=shared_volumes))

    def services(self) -> list[Service]:
        """List the services that the user may see."""
        return self._run(self._operations.services())

    def service(self, name: str) -> Service:
        """Return the current state of a service."""
        return self._run(self._operations.service(name))

    def wait_for_service(self, name: str, timeout: float | None = None) -> Service:
        """Wait until a service is healthy or has failed. Raises WaitTimeout after `timeout` seconds."""
        return self._run(self._operations.wait_for_service(name, timeout))

    def scale(self, name: str, replicas: int, *, shared_volumes: bool = False) -> Service:
        """Change the number of a service's instances. `shared_volumes` lets several of them write to one volume."""
        return self._run(self._operations.scale(name, replicas, shared_volumes=shared_volumes))

    def remove_service(self, name: str) -> None:
        """Stop a service's instances and remove it."""
        self._run(self._operations.remove_service(name))

    def volumes(self) -> list[Volume]:
        """List the user volumes. A job creates a volume when it first mounts it."""
        return self._run(self._operations.volumes())

    def remove_volume(self, name: str, *, force: bool = False) -> None:
        """Delete a volume and its contents. `force` accepts that waiting or stored workloads mount it."""
        self._run(self._operations.remove_volume(name, force=force))

    def projects(self) -> list[ProjectDocument]:
        """List the projects that the user may see, as the HTTP API returns them."""
        return self._run(self._operations.documents(API.list_projects()))

    def deploy_project(
        self, name: str, services: Sequence[Mapping[str, Any]], *, wait: bool = True, **fields: Any
    ) -> ClusterOperation:
        """Deploy services as one project. The arguments are the fields of `PUT /v1/projects/{name}`."""
        body = cast("ProjectBody", {"services": services, **fields})  # The node validates the fields.
        return self._run(self._operations.operate(API.deploy_project(name, body), wait=wait))

    def control_project(
        self, name: str, action: Literal["start", "stop", "rollback", "remove"], *, wait: bool = True, **fields: Any
    ) -> ClusterOperation:
        """Start, stop, roll back or remove a project. `fields` are those of the request, such as `version`."""
        return self._run(self._operations.operate(API.control_project(name, action, fields), wait=wait))

    def containers(self) -> list[ContainerDocument]:
        """List the system containers that the user may see, as the HTTP API returns them."""
        return self._run(self._operations.documents(API.list_containers()))

    def create_container(self, name: str, /, command: Command = (), **options: Unpack[JobOptions]) -> ClusterOperation:
        """Create a stopped system container."""
        return self._run(self._operations.create_container(name, command, options))

    def control_container(
        self,
        name: str,
        action: Literal["start", "stop", "snapshot", "restore", "move", "copy"],
        *,
        wait: bool = True,
        **fields: Any,
    ) -> ClusterOperation:
        """Change a system container. `fields` are those of the request: `snapshot`, `node` or `to`."""
        return self._run(self._operations.operate(API.control_container(name, action, fields), wait=wait))

    def remove_container(self, name: str, *, force: bool = False) -> ClusterOperation:
        """Delete a system container with its files and snapshots. `force` stops it first."""
        return self._run(
            self._operations.operate(API.remove_container(name, force="yes" if force else None), wait=True)
        )

    def drain(self, nodes: Sequence[str], *, deadline: float | None = None, wait: bool = True) -> ClusterOperation:
        """Drain nodes and move their volumes. Batch tasks are requeued after `deadline` seconds."""
        return self._run(self._operations.operate(API.drain_nodes({"nodes": nodes, "deadline_s": deadline}), wait=wait))

    def operations(self) -> list[ClusterOperation]:
        """List running and recent operations."""
        documents = self._run(self._operations.documents(API.list_operations()))
        return [ClusterOperation.from_json(document) for document in documents]

    def wait_for_operation(self, operation_id: str, timeout: float | None = None) -> ClusterOperation:
        """Wait until an operation has succeeded. Raises its ApiProblem if it fails, or WaitTimeout."""
        return self._run(self._operations.wait_for_operation(operation_id, timeout))

    def cancel_operation(self, operation_id: str) -> ClusterOperation:
        """Cancel an operation. It still starts the workloads that it has stopped."""
        return self._run(self._operations.operate(API.cancel_operation(operation_id), wait=False))

    def request(self, method: str, path: str, body: Any = None) -> Any:
        """Send any request of the HTTP API, and return its JSON or bytes. Only GET and PUT are ever sent twice."""
        return self._run(self._operations.request(method, path, body))


class Job:
    """A handle for a job, array or gang together with its reruns. Each task counts with its newest run."""

    def __init__(self, client: Client, job_id: int, *, this_run: bool = False) -> None:
        self.id = job_id
        self._reruns = None if this_run else 1
        self._client = client
        self._operations = client._operations
        self._run = client._run

    def __repr__(self) -> str:
        return f"Job({self.id})"

    def __int__(self) -> int:
        return self.id

    @property
    def state(self) -> str:
        """The current state: pending, running, succeeded, failed, cancelled or lost. This sends a request."""
        return self.status().state

    def status(self) -> JobStatus:
        """Return the job's state and its number of tasks in each state."""
        return self._run(self._operations.status(self.id, self._reruns))

    def tasks(self) -> list[Task]:
        """Return all tasks of the job."""
        _, tasks = self._run(self._operations.tasks(self.id, self._reruns))
        return tasks

    def results(self) -> list[dict[str, Any]]:
        """Return the rows of `fofoca job results`, which `pandas.DataFrame` accepts. An unknown value is None."""
        return self._run(self._operations.results(self.id, this_run=not self._reruns))

    def wait(self, timeout: float | None = None, *, check: bool = False) -> JobStatus:
        """Wait until the job has finished, and return its status.

        Raises WaitTimeout after `timeout` seconds. With `check`, raises JobFailed unless the job succeeded.
        """
        return self._run(self._operations.wait(self.id, timeout, check, self._reruns))

    def logs(self, task: int | None = None, *, rank: int = 0, stream: Stream = "both") -> str:
        """Return the output that a task has written so far. The default is the job's first task.

        `rank` selects a member of a gang, also within an element of an array. Bytes that are not UTF-8 are replaced.
        """
        return self._run(self._operations.logs(self.id, task, stream, rank, self._reruns))

    def follow(self, task: int | None = None, *, rank: int = 0, stream: Stream = "both") -> Iterator[str]:
        """Yield pieces of a task's output as they are written, until the task has finished."""
        position = LogPosition(task, stream, rank=rank, needs_all=True, reruns=self._reruns)
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        while not position.is_complete:
            data = self._run(self._operations.next_output(self.id, position, follow=True))
            text = decoder.decode(data, final=position.is_complete)
            if text:
                yield text

    def download(self, directory: str | os.PathLike[str] = ".") -> list[Path]:
        """Download the artifacts and return their paths. Each step, and each task of several, gets a subdirectory."""
        return self._run(self._operations.download(self.id, directory, self._reruns))

    def rerun(
        self,
        *,
        failed: bool = False,
        new_ids: bool | None = None,
        no_resume: bool = False,
        memory: int | str | None = None,
        time: float | str | None = None,
    ) -> Job:
        """Submit this finished job again, and return the new job. With `failed`, succeeded tasks are not repeated.

        For a step of a workflow, this reruns the workflow like `rerun_workflow`. The result is the new job of this
        step, or the first new job if this step is not repeated.

        `new_ids` selects whether a script gets its own Slurm IDs, like `fofoca job rerun --new-ids`.
        `memory` and `time` replace this job's request and time limit. Other steps keep theirs.
        """
        return self._client.job(
            self._run(
                self._operations.rerun_job(
                    Rerun(self.id, no_resume=no_resume), failed, new_ids, memory=memory, time=time
                )
            )
        )

    def rerun_workflow(
        self,
        *,
        failed: bool = False,
        new_ids: bool | None = None,
        no_resume: bool = False,
        memory: int | str | None = None,
        time: float | str | None = None,
    ) -> Workflow:
        """Submit this finished job's workflow again, and return it with the new jobs by step name.

        With `failed`, only the tasks and steps that did not succeed are repeated, with the steps that depend on them.
        """
        accepted = self._run(
            self._operations.rerun(Rerun(self.id, no_resume=no_resume), failed, new_ids, memory=memory, time=time)
        )
        return Workflow(self._client, accepted)

    def explain(self) -> str:
        """Return the reason why the job is pending, or how it was placed."""
        return self._run(self._operations.explain(self.id))

    def cancel(self) -> None:
        """Cancel the pending and running tasks. A finished job is unchanged."""
        self._run(self._operations.cancel(self.id, self._reruns))

    def hold(self) -> None:
        """Prevent the pending tasks from starting."""
        self._run(self._operations.control(self.id, "hold", self._reruns))

    def release(self) -> None:
        """Release a hold."""
        self._run(self._operations.control(self.id, "release", self._reruns))


class Workflow(dict[str, Job], Job):
    """A dictionary of the submitted steps' jobs by name, and a handle for the whole workflow with its own `id`."""

    def __init__(self, client: Client, accepted: NamedJobsDocument) -> None:
        dict.__init__(self, {name: client.job(job_id) for name, job_id in accepted["jobs"].items()})
        Job.__init__(self, client, accepted.get("workflow", 0))  # Release 0.10 gives it no ID.
