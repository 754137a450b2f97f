"""Endpoints that switch hosts off and on."""

import secrets
import time
from functools import partial
from typing import Annotated

import msgspec
import trio

from cluster.host_status import Condition
from cluster.replication.planner import MEMBERS
from node.api.framework.forward import at_leader
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.framework.services import Services
from node.api.schema.power_documents import HostPowerDocument
from node.base.errors import Conflict, NotFound, NotPermitted, shorten
from node.driver.power_records import NOTE_KEY, PowerFacts
from node.peers.gossip import GossipService
from scheduler.model.formatting import abbreviate_list, did_you_mean
from scheduler.model.job_warning import WarningText
from scheduler.model.power import EXCLUDED_REASON, HostPower, PowerRequest, PowerState, requested
from scheduler.model.risk import Risk, RiskCode

HOSTS_MAX = 10_000
SERVICES_NAMED_MAX = 20


class PowerRequestBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The hosts to switch. `at_once` is the number of hosts that a reboot takes out of service at a time."""

    nodes: Annotated[tuple[str, ...], msgspec.Meta(min_length=1, max_length=HOSTS_MAX)]
    reason: str = ""
    at_once: Annotated[int, msgspec.Meta(ge=1, le=HOSTS_MAX)] = 1


class SwitchedHostsDocument(msgspec.Struct, frozen=True):
    """The hosts of an accepted request, and warnings about the services that it will stop."""

    nodes: tuple[str, ...]
    warnings: list[WarningText] | msgspec.UnsetType = msgspec.UNSET


@route("GET /v1/power")
async def list_power(context: RequestContext, *, facts: PowerFacts, gossip: GossipService) -> list[HostPowerDocument]:
    """List the power state of all hosts."""
    records = context.services.hosts.records
    own_reasons = context.services.jobs.machine.reasons_to_stay_awake(trio.current_time())
    excluded = {name: reason for name, reason in own_reasons.items() if reason == EXCLUDED_REASON}
    reasons = own_reasons | facts.reasons() | excluded  # etcd prefers the excluded hosts, so it is not the cause.
    if context.services.jobs.machine.cluster_settings.power.enabled and not facts.has_programs:
        reasons = dict.fromkeys(records.names(), f"{context.services.node} has no power programs") | reasons
    documents = []
    for name in records.names():
        record = records.power.all.get(name) or HostPower(name)
        blocker = reasons.get(name, "") if record.state is PowerState.AWAKE else ""
        if record.state is PowerState.DRAINING:
            blocker = gossip.state_of(name).get(NOTE_KEY, b"").decode(errors="replace")
        is_unreachable = not record.state.may_be_off and not context.services.hosts.status(name).is_running
        documents.append(
            HostPowerDocument(
                name=name,
                state="unreachable" if is_unreachable else record.state,
                since_unix_s=0.0 if is_unreachable else record.since_unix_s,
                request=record.request,
                reason=record.reason,
                blocker="" if is_unreachable else blocker,
                error=record.error,
                boot_s=record.boot_s,
                slept_s=record.total_sleep_s(time.time()),
            )
        )
    return documents


@route("POST /v1/power/sleep", at=at_leader, status=202, operators="switch a host off")
async def sleep(context: RequestContext, body: PowerRequestBody, *, facts: PowerFacts) -> SwitchedHostsDocument:
    """Drain hosts, and switch each one off when its tasks have finished."""
    names = _checked_names(context.services, body, facts)
    duties = facts.duties()
    for name in names:
        if name in duties:
            raise Conflict(f"Cannot put {name} to sleep: {duties[name]}. Move that to another host first.")
    others = set(context.services.hosts.records.names()).difference(names)
    if sum(_can_be_awake(context.services, name) for name in others) < MEMBERS:
        raise Conflict(
            f"Cannot put {', '.join(names)} to sleep: {MEMBERS} hosts must stay awake for etcd. "
            "Failed hosts and cordoned hosts that are off do not count. Wake or add another host first."
        )
    _check_services(context, await facts.stranded_services(names, tuple(names)))
    return await _request(context, body, names, PowerRequest.SLEEP)


@route("POST /v1/power/reboot", at=at_leader, status=202, operators="reboot a host")
async def reboot(context: RequestContext, body: PowerRequestBody, *, facts: PowerFacts) -> SwitchedHostsDocument:
    """Drain hosts a few at a time, and switch each one off and on when its tasks have finished."""
    names = _checked_names(context.services, body, facts)
    leaving = tuple(names) if body.at_once >= len(names) else ()
    _check_services(context, await facts.stranded_services(names, leaving))
    return await _request(context, body, names, PowerRequest.REBOOT)


@route("POST /v1/power/wake", at=at_leader, status=202)
async def wake(context: RequestContext, body: PowerRequestBody, *, facts: PowerFacts) -> SwitchedHostsDocument:
    """Switch hosts on, and cancel their pending sleeps and reboots.

    A regular user can wake only the hosts that a job could wake, for example to read logs.
    """
    names = _checked_names(context.services, body, facts)
    if not context.principal.operator:
        off = context.services.hosts.records.power.off
        names = [name for name in names if name in off]
        for name in names:
            record = off[name]
            if (
                record.is_cordoned
                or record.is_still_running
                or record.state is PowerState.FAILED
                or record.request not in ("", PowerRequest.WAKE)
            ):
                raise NotPermitted(f"Only an operator can wake {name}, because it is out of service.")
    return await _request(context, body, names, PowerRequest.WAKE)


def _can_be_awake(services: Services, name: str) -> bool:
    record = services.hosts.records.power.off.get(name)
    if record is None:
        return services.hosts.status(name).condition is not Condition.FAILED
    return not (record.is_cordoned or record.has_failed_to_start)


def _check_services(context: RequestContext, stranded: list[str]) -> None:
    if stranded:
        services = abbreviate_list(stranded, SERVICES_NAMED_MAX)
        danger = f"These services will stop, because no other running host can take them: {services}."
        context.check_risks(Risk(RiskCode.IN_USE, danger, "Move them, or stop them with `fofoca node drain`."))


def _checked_names(services: Services, body: PowerRequestBody, facts: PowerFacts) -> list[str]:
    """Return the hosts of a request. Raises an error if one is unknown, or if this cluster cannot switch hosts."""
    if not services.hosts.records.power.is_available:
        raise Conflict("Cannot switch hosts without high availability. Run `fofoca cluster enable-ha`.")
    if not facts.has_programs:
        raise Conflict(
            f"Cannot switch hosts: the queue leader, {services.node}, has no power.off_program and power.on_program. "
            "Set them in the agent.toml of every host, or start a lab with --power."
        )
    known = set(services.hosts.records.names())
    for name in body.nodes:
        if name not in known:
            raise NotFound(f"Node {shorten(name)} not found.{did_you_mean(name, known)}")
    return list(dict.fromkeys(body.nodes))


async def _request(
    context: RequestContext, body: PowerRequestBody, names: list[str], request: PowerRequest
) -> SwitchedHostsDocument:
    rollout = secrets.token_hex(8) if request is PowerRequest.REBOOT else ""
    add_request = partial(
        requested, request=request, by=context.principal.name, reason=body.reason, rollout=rollout, at_once=body.at_once
    )
    await context.services.hosts.records.power.request(names, add_request)
    return SwitchedHostsDocument(body.nodes)
