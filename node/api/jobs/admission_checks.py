"""The ordered list of checks through which every change of work passes.

A check has no side effects and does not depend on the route. It runs whenever a change affects the fields that it
restricts (see `Change.affects`). Work that only continues is therefore exempt from a stricter policy.
"""

from collections.abc import Callable
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from node.api.framework.services import Services
from node.api.jobs.home_directories import check_home_directories
from node.base.errors import InvalidValue, NotPermitted
from node.driver.service_control import ingress_hint
from scheduler.model.errors import OperatorRequired
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import WarningText
from scheduler.model.settings import Policy
from scheduler.model.spec.networking import Protocol
from scheduler.settings import user_bounds
from scheduler.settings.change import Change, Source
from scheduler.settings.privilege import clamp_priority

Lowered = tuple[JobSpec, list[WarningText]]
"""A spec within some bounds, and a warning for each chosen value that was lowered."""


class Request(NamedTuple):
    """The circumstances of a change."""

    services: Services
    policy: Policy
    owner: str
    is_operator: bool
    is_regular_user: bool
    """Whether the caller is neither an operator nor a reverse proxy."""
    is_host_user: bool
    is_service: bool
    is_site: bool


class Check(NamedTuple):
    """One rule of admission."""

    apply: Callable[[Request, Change], Lowered | None]
    """Raises an error to refuse the change, or returns a spec to use instead."""
    fields: Callable[[JobSpec], object]
    """Returns the fields that the rule restricts."""
    excess: str = ""
    """The values that the rule lowers, for the refusal of a stored spec."""
    binds_operators: bool = False


def run_checks(request: Request, change: Change) -> Lowered:
    """Return the admitted spec of a change, with warnings. Raises the error of the first check that refuses it."""
    warnings: list[WarningText] = []
    for check in CHECKS:
        applies_to_caller = request.is_regular_user or check.binds_operators
        if not applies_to_caller or not change.affects(check.fields):
            continue
        lowered = check.apply(request, change)
        if lowered is None:
            continue
        spec, new_warnings = lowered
        if change.source is Source.STORED and spec != change.new:
            raise OperatorRequired(
                f"Cannot start more of {spec.name}: this cluster's policy no longer allows {check.excess}. "
                "Deploy or submit it again, which applies the policy. For a project, run `fofoca compose up`."
            )
        change = replace(change, new=spec)
        warnings += new_warnings
    return change.new, warnings


# --- Permissions. No setting withdraws these, so work keeps what an operator has granted it, even if it grows.


def _recipients(request: Request, change: Change) -> None:
    if change.old is None or change.new.notify != change.old.notify:
        is_trusted = request.is_operator or request.is_host_user or change.new.user is not None
        request.services.admission.check_notify(change.new, is_trusted)


def _image(request: Request, change: Change) -> None:
    """Refuse an image in a lab without containers. In a cluster, the work waits for a node that has them."""
    rules = request.services.admission
    if change.new.has_image and rules.is_lab and not rules.has_containers:
        remedy = "Omit the image to use this machine's programs, or start the lab as root on a host with LXC."
        raise InvalidValue("image", change.new.image, f"An image needs containers, which this lab lacks. {remedy}")


def _published_ports(request: Request, change: Change) -> None:
    if not request.is_service or change.source is Source.STORED:
        return
    request.services.services.check_ports(change.new, operator=request.is_operator)
    ingress = request.services.admission.ingress
    if not ingress.nodes:
        return
    # A published port applies to every node, so it would take requests from the ingress nodes.
    for published in change.new.networking.publish:
        host_port = published.host_port or published.port
        if published.protocol is Protocol.TCP and host_port in (80, 443):
            remedy = f"Publish another port.{ingress_hint(change.new, published)}"
            raise InvalidValue("networking.publish", published.text, f"The ingress uses ports 80 and 443. {remedy}")


def _loopback_ports(request: Request, change: Change) -> None:
    """Refuse a new `:loopback` port outside a service. A node does not publish one that is already stored."""
    stored = change.old.networking.publish if change.old is not None and change.source is not Source.DEFINITION else ()
    for published in change.new.networking.publish:
        if published.loopback and not request.is_service and published not in stored:
            raise InvalidValue(
                "networking.publish",
                published.text,
                "Only a service can publish a port on loopback. Remove :loopback to open the port to all hosts, or "
                "leave the port unpublished and use `fofoca port-forward`.",
            )


def _home_directories(request: Request, change: Change) -> None:
    granted = change.old.files.volumes if change.old is not None else ()
    check_home_directories(request.services, request.owner, change.new, granted, is_site=request.is_site)


def _priority(request: Request, change: Change) -> Lowered | None:
    old = change.old
    if old is None:
        return clamp_priority(change.new)
    if request.is_service and change.source is not Source.STORED:
        return clamp_priority(change.new, max(0, old.priority - old.queueing.nice))
    # The priority of an active job already includes its nice value and that of its partition.
    if change.new.priority > old.priority:
        raise NotPermitted(
            f"Only operators can raise a job's priority. The priority of job {old.name} is {old.priority}."
        )
    return None


# --- The setting `policy/default`

_NESTED_PROGRAM = attrgetter("security.nesting", "image", "words")
_PAYER_FIELDS = ("queueing.account", "queueing.qos", "queueing.partition")
_SIZE_FIELDS = ("request", "limit", "limits", "queueing.exclusive")


def _nesting(request: Request, change: Change) -> None:
    is_granted = change.old is not None and change.old.security.nesting
    if is_granted and request.policy.nesting is None:
        return
    has_same_program = change.old is not None and _NESTED_PROGRAM(change.old) == _NESTED_PROGRAM(change.new)
    if change.grows or not has_same_program:
        user_bounds.check_nesting(request.policy, change.new)


def _account_and_services(request: Request, change: Change) -> None:
    request.services.jobs.machine.check_new_work(request.policy, request.owner, change.new)


def _resize(request: Request, change: Change) -> None:
    if change.is_running_job:
        user_bounds.check_resize(request.policy)


def _stop_grace(request: Request, change: Change) -> Lowered:
    return user_bounds.clamp_stop_grace(request.policy, change.new)


def _bursting(request: Request, change: Change) -> Lowered | None:
    if request.is_site:  # A site reserves less than its limits by design, and its owner cannot raise the request.
        return None
    return user_bounds.clamp_limits(request.policy, change.new)


CHECKS = (
    Check(_recipients, attrgetter("notify"), binds_operators=True),
    Check(_image, attrgetter("image"), binds_operators=True),
    Check(_published_ports, attrgetter("networking.publish"), binds_operators=True),
    Check(_loopback_ports, attrgetter("networking.publish"), binds_operators=True),
    Check(_home_directories, attrgetter("files.volumes")),
    Check(_priority, attrgetter("priority", "queueing.nice")),
    Check(_nesting, attrgetter("security.nesting")),
    Check(_account_and_services, attrgetter(*_PAYER_FIELDS)),
    Check(_resize, attrgetter(*_SIZE_FIELDS)),
    Check(_stop_grace, attrgetter("stop_grace_s"), excess="such a long stop grace period"),
    Check(_bursting, attrgetter(*_SIZE_FIELDS, *_PAYER_FIELDS), excess="limits above the request"),
)
