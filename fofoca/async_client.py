"""The asynchronous client, for asyncio and trio."""

import codecs
import os
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, Self, SupportsInt, Unpack, cast

import anyio
import anyio.to_thread

from fofoca import environments
from fofoca.client import connect, job_number
from fofoca.documents import ContainerDocument, NamedJobsDocument, ProjectBody, ProjectDocument
from fofoca.errors import ClientError
from fofoca.failover import RETRY_S
from fofoca.files import Progress
from fofoca.job_body import Command
from fofoca.job_options import JobOptions
from fofoca.operations import LogPosition, Stream, event_position
from fofoca.requirements import Pip
from fofoca.reruns import Rerun, rerun_of
from fofoca.results import ClusterOperation, Event, Identity, JobStatus, Node, Service, Task, Volume
from fofoca.routes import API
from fofoca.steps import Operation, Send, Sleep, Step
from fofoca.transport.async_agents import AsyncAgents
from fofoca.workflow_submission import submit_workflow


class AsyncClient:
    """The asynchronous counterpart of `Client`, with the same arguments. Use it with `async with`.

    Requests and waits can be cancelled. File transfers run in a thread, and a cancellation takes effect after the
    current archive.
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
        self._agents = AsyncAgents(self._operations.cluster.agents())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close the connections. Jobs continue without the client."""
        with anyio.CancelScope(shield=True):
            await self._agents.aclose()

    async def _run[Result](self, operation: Operation[Result]) -> Result:
        try:
            step = next(operation)
            while True:
                try:
                    outcome = await self._perform(step)
                except ClientError as error:
                    step = operation.throw(error)
                else:
                    step = operation.send(outcome)
        except StopIteration as stop:
            result: Result = stop.value
            return result

    async def _perform(self, step: Step) -> Any:
        if isinstance(step, Send):
            return await self._agents.request(step.address, *step.request)
        if isinstance(step, Sleep):
            return await anyio.sleep(step.seconds)
        return await anyio.to_thread.run_sync(step.function)

    @property
    def urls(self) -> list[str]:
        """The addresses of the nodes that the client knows, starting with the preferred one."""
        return [address.label for address in self._operations.cluster.addresses]

    async def whoami(self) -> Identity:
        """See `Client.whoami`."""
        return await self._run(self._operations.whoami())

    async def submit(
        self,
        command: Command = (),
        *,
        pip: Pip | None = None,
        sync: bool = False,
        rerun: SupportsInt | None = None,
        start_from: str | Sequence[str] = (),
        no_resume: bool = False,
        **options: Unpack[JobOptions],
    ) -> AsyncJob:
        """See `Client.submit`."""
        earlier = rerun_of(rerun, start_from, no_resume)
        return AsyncJob(
            self, await self._run(environments.submit(self._operations, command, options, pip, sync, earlier))
        )

    async def submit_workflow(
        self,
        workflow: str | os.PathLike[str] | Mapping[str, Any],
        *,
        rerun: SupportsInt | None = None,
        start_from: str | Sequence[str] = (),
        no_resume: bool = False,
    ) -> AsyncWorkflow:
        """See `Client.submit_workflow`."""
        accepted = await self._run(submit_workflow(self._operations, workflow, rerun_of(rerun, start_from, no_resume)))
        return AsyncWorkflow(self, accepted)

    def job(self, job_id: SupportsInt, *, this_run: bool = False) -> AsyncJob:
        """See `Client.job`."""
        return AsyncJob(self, job_number(job_id), this_run=this_run)

    async def jobs(
        self, *, state: str | None = None, name: str | None = None, owner: str | None = None
    ) -> list[JobStatus]:
        """See `Client.jobs`."""
        return await self._run(self._operations.jobs(state=state, name=name, owner=owner))

    async def events(
        self,
        *,
        job: SupportsInt | None = None,
        kinds: Iterable[str] = (),
        since: float | None = None,
        follow: bool = False,
        this_run: bool = False,
    ) -> AsyncIterator[Event]:
        """See `Client.events`."""
        position = event_position(job, kinds, since, this_run=this_run)
        while True:
            events = await self._run(self._operations.next_events(position, follow))
            if not events and not follow:
                return
            for event in events:
                yield event

    async def nodes(self) -> list[Node]:
        """See `Client.nodes`."""
        return await self._run(self._operations.nodes())

    async def deploy(
        self,
        service: str,
        command: Command = (),
        *,
        replicas: int = 1,
        shared_volumes: bool = False,
        **options: Unpack[JobOptions],
    ) -> Service:
        """See `Client.deploy`."""
        return await self._run(
            self._operations.deploy(service, command, replicas, options, shared_volumes=shared_volumes)
        )

    async def services(self) -> list[Service]:
        """See `Client.services`."""
        return await self._run(self._operations.services())

    async def service(self, name: str) -> Service:
        """See `Client.service`."""
        return await self._run(self._operations.service(name))

    async def wait_for_service(self, name: str, timeout: float | None = None) -> Service:
        """See `Client.wait_for_service`."""
        return await self._run(self._operations.wait_for_service(name, timeout))

    async def scale(self, name: str, replicas: int, *, shared_volumes: bool = False) -> Service:
        """See `Client.scale`."""
        return await self._run(self._operations.scale(name, replicas, shared_volumes=shared_volumes))

    async def remove_service(self, name: str) -> None:
        """See `Client.remove_service`."""
        await self._run(self._operations.remove_service(name))

    async def volumes(self) -> list[Volume]:
        """See `Client.volumes`."""
        return await self._run(self._operations.volumes())

    async def remove_volume(self, name: str, *, force: bool = False) -> None:
        """See `Client.remove_volume`."""
        await self._run(self._operations.remove_volume(name, force=force))

    async def projects(self) -> list[ProjectDocument]:
        """See `Client.projects`."""
        return await self._run(self._operations.documents(API.list_projects()))

    async def deploy_project(
        self, name: str, services: Sequence[Mapping[str, Any]], *, wait: bool = True, **fields: Any
    ) -> ClusterOperation:
        """See `Client.deploy_project`."""
        body = cast("ProjectBody", {"services": services, **fields})  # The node validates the fields.
        return await self._run(self._operations.operate(API.deploy_project(name, body), wait=wait))

    async def control_project(
        self, name: str, action: Literal["start", "stop", "rollback", "remove"], *, wait: bool = True, **fields: Any
    ) -> ClusterOperation:
        """See `Client.control_project`."""
        return await self._run(self._operations.operate(API.control_project(name, action, fields), wait=wait))

    async def containers(self) -> list[ContainerDocument]:
        """See `Client.containers`."""
        return await self._run(self._operations.documents(API.list_containers()))

    async def create_container(
        self, name: str, /, command: Command = (), **options: Unpack[JobOptions]
    ) -> ClusterOperation:
        """See `Client.create_container`."""
        return await self._run(self._operations.create_container(name, command, options))

    async def control_container(
        self,
        name: str,
        action: Literal["start", "stop", "snapshot", "restore", "move", "copy"],
        *,
        wait: bool = True,
        **fields: Any,
    ) -> ClusterOperation:
        """See `Client.control_container`."""
        return await self._run(self._operations.operate(API.control_container(name, action, fields), wait=wait))

    async def remove_container(self, name: str, *, force: bool = False) -> ClusterOperation:
        """See `Client.remove_container`."""
        return await self._run(
            self._operations.operate(API.remove_container(name, force="yes" if force else None), wait=True)
        )

    async def drain(
        self, nodes: Sequence[str], *, deadline: float | None = None, wait: bool = True
    ) -> ClusterOperation:
        """See `Client.drain`."""
        return await self._run(
            self._operations.operate(API.drain_nodes({"nodes": nodes, "deadline_s": deadline}), wait=wait)
        )

    async def operations(self) -> list[ClusterOperation]:
        """See `Client.operations`."""
        documents = await self._run(self._operations.documents(API.list_operations()))
        return [ClusterOperation.from_json(document) for document in documents]

    async def wait_for_operation(self, operation_id: str, timeout: float | None = None) -> ClusterOperation:
        """See `Client.wait_for_operation`."""
        return await self._run(self._operations.wait_for_operation(operation_id, timeout))

    async def cancel_operation(self, operation_id: str) -> ClusterOperation:
        """See `Client.cancel_operation`."""
        return await self._run(self._operations.operate(API.cancel_operation(operation_id), wait=False))

    async def request(self, method: str, path: str, body: Any = None) -> Any:
        """See `Client.request`."""
        return await self._run(self._operations.request(method, path, body))


class AsyncJob:
    """The asynchronous counterpart of `Job`. `id` is the job ID."""

    def __init__(self, client: AsyncClient, job_id: int, *, this_run: bool = False) -> None:
        self.id = job_id
        self._reruns = None if this_run else 1
        self._client = client
        self._operations = client._operations
        self._run = client._run

    def __repr__(self) -> str:
        return f"AsyncJob({self.id})"

    def __int__(self) -> int:
        return self.id

    async def status(self) -> JobStatus:
        """See `Job.status`."""
        return await self._run(self._operations.status(self.id, self._reruns))

    async def tasks(self) -> list[Task]:
        """See `Job.tasks`."""
        _, tasks = await self._run(self._operations.tasks(self.id, self._reruns))
        return tasks

    async def results(self) -> list[dict[str, Any]]:
        """See `Job.results`."""
        return await self._run(self._operations.results(self.id, this_run=not self._reruns))

    async def wait(self, timeout: float | None = None, *, check: bool = False) -> JobStatus:
        """See `Job.wait`."""
        return await self._run(self._operations.wait(self.id, timeout, check, self._reruns))

    async def logs(self, task: int | None = None, *, rank: int = 0, stream: Stream = "both") -> str:
        """See `Job.logs`."""
        return await self._run(self._operations.logs(self.id, task, stream, rank, self._reruns))

    async def follow(self, task: int | None = None, *, rank: int = 0, stream: Stream = "both") -> AsyncIterator[str]:
        """See `Job.follow`."""
        position = LogPosition(task, stream, rank=rank, needs_all=True, reruns=self._reruns)
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        while not position.is_complete:
            data = await self._run(self._operations.next_output(self.id, position, follow=True))
            text = decoder.decode(data, final=position.is_complete)
            if text:
                yield text

    async def download(self, directory: str | os.PathLike[str] = ".") -> list[Path]:
        """See `Job.download`."""
        return await self._run(self._operations.download(self.id, directory, self._reruns))

    async def rerun(
        self,
        *,
        failed: bool = False,
        new_ids: bool | None = None,
        no_resume: bool = False,
        memory: int | str | None = None,
        time: float | str | None = None,
    ) -> AsyncJob:
        """See `Job.rerun`."""
        return self._client.job(
            await self._run(
                self._operations.rerun_job(
                    Rerun(self.id, no_resume=no_resume), failed, new_ids, memory=memory, time=time
                )
            )
        )

    async def rerun_workflow(
        self,
        *,
        failed: bool = False,
        new_ids: bool | None = None,
        no_resume: bool = False,
        memory: int | str | None = None,
        time: float | str | None = None,
    ) -> AsyncWorkflow:
        """See `Job.rerun_workflow`."""
        accepted = await self._run(
            self._operations.rerun(Rerun(self.id, no_resume=no_resume), failed, new_ids, memory=memory, time=time)
        )
        return AsyncWorkflow(self._client, accepted)

    async def explain(self) -> str:
        """See `Job.explain`."""
        return await self._run(self._operations.explain(self.id))

    async def cancel(self) -> None:
        """See `Job.cancel`."""
        await self._run(self._operations.cancel(self.id, self._reruns))

    async def hold(self) -> None:
        """See `Job.hold`."""
        await self._run(self._operations.control(self.id, "hold", self._reruns))

    async def release(self) -> None:
        """See `Job.release`."""
        await self._run(self._operations.control(self.id, "release", self._reruns))


class AsyncWorkflow(dict[str, AsyncJob], AsyncJob):
    """The asynchronous counterpart of `Workflow`."""

    def __init__(self, client: AsyncClient, accepted: NamedJobsDocument) -> None:
        dict.__init__(self, {name: client.job(job_id) for name, job_id in accepted["jobs"].items()})
        AsyncJob.__init__(self, client, accepted.get("workflow", 0))  # Release 0.10 gives it no ID.
