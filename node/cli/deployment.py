"""Deploy one service, or plan and then deploy all services of a project.

`fofoca service deploy` and `fofoca compose up` both use this module.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import click

from node.base.errors import ApiProblem
from node.base.plain_text import printable
from node.cli import job_body, output
from node.cli.commands import compose_volumes
from node.cli.commands.wait import describe_outcome
from node.cli.compose.values import COMPLETED, HEALTHY
from node.cli.previous_release import send_in_accepted_form
from node.cli.service_progress import plan_text, wait_and_report, wait_for_all, wait_until_started
from node.command_support import connect
from node.command_support.exit_codes import TASK_FAILED, CommandError
from node.command_support.risk_prompt import TERMINAL
from node.command_support.waiting import wait_for
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT

Waits = list[Callable[[], None]]


@dataclass(frozen=True)
class Deployment:
    """The request for one service."""

    context: click.Context
    """The parsed `deploy` command."""
    name: str
    project: str
    body: dict[str, Any]
    is_whole: bool
    """Whether the body defines the whole service, which then inherits nothing from its previous version."""
    awaited: str
    """The strictest `depends_on` condition that another service has on this one, or ""."""
    job_name: str
    """The name of the job, if the service runs once."""

    @property
    def owner(self) -> str | None:
        owner: str | None = self.context.params["owner"]
        return owner

    @property
    def as_json(self) -> bool:
        return bool(self.context.params["as_json"])

    @property
    def runs_once(self) -> bool:
        return self.awaited == COMPLETED

    @property
    def ports(self) -> dict[tuple[int, str], dict[str, Any]]:
        """The published ports, by the port on the nodes and the protocol."""
        published = self.body.get("networking", {}).get("publish", ())
        return {(each.get("host_port") or each["port"], each.get("protocol", "tcp")): each for each in published}

    @property
    def written_volumes(self) -> set[str]:
        """The names of the user volumes that the service mounts writable."""
        mounts = (each for each in self.body.get("files", {}).get("volumes", ()) if not each.get("read_only"))
        prefix = f"{self.project}_" if self.project else ""
        return {
            each.get("folder", "").partition("/")[0] if each["name"] == PERSONAL_VOLUMES_ROOT else prefix + each["name"]
            for each in mounts
        }

    def without_ports(self, ports: Collection[tuple[int, str]]) -> Deployment:
        if not any(each in ports for each in self.ports):
            return self
        remaining = [each for key, each in self.ports.items() if key not in ports]
        return replace(self, body={**self.body, "networking": {**self.body["networking"], "publish": remaining}})

    def as_job(self) -> dict[str, Any]:
        """Return the body of a job that runs the service's command once."""
        body = {key: value for key, value in self.body.items() if key not in ("replicas", "at_once", "deploy")}
        if "networking" in body:
            body["networking"] = {key: value for key, value in body["networking"].items() if key != "publish"}
        return body | {"name": self.job_name}

    @contextmanager
    def errors(self) -> Iterator[None]:
        """Convert API errors into CommandError, with the option names of `deploy`."""
        with self.context.scope(cleanup=False), job_body.errors_with_option_names():
            yield

    def send(self, *, plan: bool = False) -> dict[str, Any]:
        """Send the request, and return the service's status or plan. Raises ApiProblem."""
        agents = connect.agents()
        query = {"shared": 1 if self.context.params["shared_volumes"] else None, "owner": self.owner}
        send = agents.deploy_service if self.is_whole else agents.update_service
        request = partial(send, self.name, **query, plan=1 if plan else None)
        response: dict[str, Any] = send_in_accepted_form(request, self.body, is_service=True).json()
        return response

    def copy_folders(self, planned: Mapping[str, str], *, validate: bool) -> None:
        """Copy the service's local directories. `planned` has the nodes that were chosen for new volumes."""
        given = self.context.params
        check = partial(self.send, plan=True) if validate and not self.runs_once else None
        with self.errors():
            compose_volumes.copy_folders(
                self.body, given["folders"], given["read_only_folders"], self.project, check, planned
            )

    def apply(self, deferred: Waits | None) -> None:
        """Deploy the service, and wait for as long as its dependents require.

        In a project, a wait that no other service depends on is added to `deferred`.
        """
        if self.runs_once:
            self._run_once()
            return
        with self.errors():
            status = self.send()
        if not self.project and status["name"] != self.name:
            text = f"{self.name} is short for {status['name']}, so this updates that service of a Compose project"
            output.print_warnings({"warnings": [f"{text}. To create a separate service, use another name."]})
        output.print_warnings(status)
        agents, detach = connect.agents(), self.context.params["detach"]
        wait = partial(wait_and_report, agents, status["name"], self.owner, status, as_json=self.as_json)
        if deferred is None:
            wait(detach=detach)
        elif self.awaited == HEALTHY or detach:
            wait(detach=self.awaited != HEALTHY)
        elif self.awaited:
            wait_until_started(agents, self.owner, status, deferred)
        else:
            deferred.append(wait)

    def _run_once(self) -> None:
        """Run the service as a batch job and wait for it to succeed, because other services depend on that."""
        agents = connect.agents()
        with self.errors():
            accepted = send_in_accepted_form(agents.submit_job, self.as_job(), is_service=False).json()
        print(f"fofoca: {self.name}: running once as job {accepted['id']}", file=sys.stderr, flush=True)
        finished_job = wait_for(agents, accepted["id"], None, known=True)
        if finished_job is None or finished_job["state"] != "succeeded":
            reason = describe_outcome(finished_job) if finished_job else "it has not finished"
            raise CommandError(
                f"{self.name} must succeed before the services that depend on it can start: {reason}. "
                f"See `fofoca logs {accepted['id']}`.",
                TASK_FAILED,
            )
        print(f"{self.name}: succeeded as job {accepted['id']}")


def deploy_project(deployments: Sequence[Deployment]) -> None:
    """Plan all services, and then deploy them in order unless the command only requests the plan."""
    given = deployments[0].context.params
    # With --detach, a script may deploy a project before the nodes for it have joined.
    planned = plan_project(deployments, show=given["plan"], require_nodes=given["plan"] or not given["detach"])
    if not given["plan"]:
        apply_project(deployments, planned)


def plan_project(
    deployments: Sequence[Deployment], *, show: bool, require_nodes: bool, removed: Collection[str] = ()
) -> dict[str, str]:
    """Check all services against the cluster without changing anything. Return the nodes for new shared volumes.

    `show` prints the plan. `require_nodes` also refuses a service that no node could run. `removed` names the
    services that are removed first. Without `show`, the user confirms all risks here. Raises CommandError.
    """
    TERMINAL.changes_nothing = show
    _check_distinct_ports(deployments)
    replaced, failures, bodies = set(removed), [], []
    for each in deployments:
        try:
            with each.errors():
                plan = _plan(each, replaced)
        except CommandError as error:
            raise CommandError(f"Cannot deploy {each.name}: {str(error).rstrip('.')}. Nothing was changed.") from None
        replaced.add(plan["name"])
        bodies.append(each.as_job() | ({} if each.runs_once else {"name": plan["name"], "replicas": plan["replicas"]}))
        if show:
            output.print_warnings(plan)
            print(f"{each.name}:\n  run once as a job" if each.runs_once else plan_text(each.name, plan))
        if require_nodes and (reason := plan.get("would_fail")):
            failures.append(f"Deployment of version {plan['version']} of {each.name} would fail: {printable(reason)}")
    if failures:
        raise CommandError(" ".join(f"{each.rstrip('.')}." for each in (*failures, "Nothing was changed")), TASK_FAILED)
    planned = _plan_together(deployments[0].owner, bodies, plan=True) if len(bodies) > 1 else {}
    for name, node in planned.items() if show else ():
        print(printable(f"volume {name}: create on {node}"))
    return planned


def apply_project(deployments: Sequence[Deployment], planned: Mapping[str, str]) -> None:
    """Deploy the services that `plan_project` has checked. `planned` is its result."""
    for each in deployments:
        each.copy_folders(planned, validate=False)
    if planned:
        _plan_together(deployments[0].owner, [each.as_job() for each in deployments], plan=False)
    deferred: Waits = []
    for each in deployments:
        each.apply(deferred)
    wait_for_all(deferred)


def _plan(deployment: Deployment, replaced: Collection[str]) -> dict[str, Any]:
    """Return the plan of one service. It may take over ports from the services in `replaced`, which change first."""
    if deployment.runs_once:
        return replace(deployment, body=deployment.as_job()).send(plan=True)
    try:
        return deployment.send(plan=True)
    except ApiProblem as problem:
        if problem.status != 409 or not (deployment.ports and replaced):
            raise
    services = connect.agents().list_services(owner=deployment.owner).json()
    published = (text for each in services if each["name"] in replaced for text in each["publish"])
    freed = {(int(text.partition(":")[0]), "udp" if "/udp" in text else "tcp") for text in published}
    return deployment.without_ports(freed).send(plan=True)


def _check_distinct_ports(deployments: Sequence[Deployment]) -> None:
    publishers: dict[tuple[int, str], str] = {}
    for each in deployments:
        for port, protocol in () if each.runs_once else each.ports:
            if (first := publishers.setdefault((port, protocol), each.name)) != each.name:
                raise CommandError(
                    f"The services {first} and {each.name} both publish port {port}/{protocol}. Change one of them. "
                    "Nothing was changed."
                )


def _plan_together(owner: str | None, bodies: Sequence[dict[str, Any]], *, plan: bool) -> dict[str, str]:
    """Check the limits for all services, and choose nodes for new shared volumes. Without `plan`, create those."""
    query = {"owner": owner, "plan": 1 if plan else None}

    def request(*services: dict[str, Any]) -> dict[str, str]:
        return dict(connect.agents().post("/v1/volume-plans", {"services": services}, **query).json()["nodes"])

    return send_in_accepted_form(request, *bodies, is_service=True)
