"""Admit a request that creates or changes work. Every route that does so must call `admit`.

tests/node/api/test_admission.py fails for a route that does not.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import TypeVar

import trio
from msgspec.structs import replace

from node.api.framework.request import RequestContext
from node.api.jobs.home_directories import check_home_directories
from node.api.jobs.plain_processes import image_warnings
from node.api.jobs.warnings import WARNINGS_MAX, dependency_warnings, ineffective_options, warnings_of
from node.api.schema.job_schema import AUTO_NETWORK, body_field
from node.api.storage.files import require_uploads
from node.base.errors import InvalidValue, NotPermitted, WouldWait
from node.base.host.accounts import is_in_groups
from node.base.security.tokens import Role
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobSpec, State
from scheduler.model.job_warning import JobWarning, WarningCode, warning_code
from scheduler.model.risk import Risk, RiskCode
from scheduler.model.settings import Allowed
from scheduler.model.spec.files import Volume
from scheduler.model.spec.networking import BRIDGE, HOST_NETWORK, Networking, Protocol
from scheduler.model.spec.user import GROUPS_MAX, HOST_IMAGE
from scheduler.model.used_options import require_version
from scheduler.settings import user_bounds
from scheduler.settings.job_policy import NOT_A_MEMBER
from scheduler.settings.privilege import clamp_priority

Result = TypeVar("Result")


class Work(enum.Enum):
    """The kind of request."""

    JOB = enum.auto()
    """A submission of jobs or of a workflow."""
    SCHEDULE = enum.auto()
    """The definition of a schedule."""
    RERUN = enum.auto()
    """A submission of finished jobs, which keep their host account."""
    UPDATE = enum.auto()
    """A change to an active job."""
    SERVICE = enum.auto()
    """The deployment of a service or system container."""
    SITE = enum.auto()
    """The definition of a site."""
    STORED = enum.auto()
    """More work from a spec that was admitted earlier, such as a restart or a rollback."""
    MORE_INSTANCES = enum.auto()
    """The growth of a service, or the start of a stopped one. The policy may have changed since its deployment."""
    EXTRA_RUN = enum.auto()
    """A run of a schedule on request. Its spec was admitted, but its volumes or the policy may differ now."""


async def admit(
    context: RequestContext,
    kind: Work,
    work: JobSpec | Sequence[JobSpec],
    commit: Callable[[list[JobSpec]], Awaitable[Result]],
    *,
    owner: str = "",
    previous: JobSpec | None = None,
    dry_run: bool = False,
) -> tuple[Result, list[str]]:
    """Apply defaults, permissions, the version check and limits to work. Return the result of `commit`, and warnings.

    `commit` receives the admitted specs and must contain all side effects. The limits depend on the other work, so the
    scheduler applies them atomically within `commit`, before volumes are created (`HomeService._commit`).

    `owner` defaults to the caller. `previous` is the spec that `work` replaces. The caller may keep what it was granted
    there. A `dry_run` asks no questions.
    """
    services, owner = context.services, owner or context.principal.name
    specs = [work] if isinstance(work, JobSpec) else list(work)
    warnings: dict[str, None] = {}
    for spec in specs if kind in (Work.MORE_INSTANCES, Work.EXTRA_RUN) else ():
        with _as_invalid_value():
            bounded, _ = await _apply_policy(context, kind, owner, spec, None)
        user_bounds.check_stored(spec, bounded)
    for index, requested in enumerate(() if kind in (Work.STORED, Work.MORE_INSTANCES, Work.EXTRA_RUN) else specs):
        spec, group_warnings = requested, list[JobWarning]()
        if kind in (Work.JOB, Work.SCHEDULE):
            spec, group_warnings = _with_allowed_groups(_with_defaults(context, spec))
        if (
            spec.project
            and spec.networking.isolated is None
            and kind is not Work.UPDATE
            and services.policy.isolate_projects
        ):
            spec = replace(spec, networking=replace(spec.networking, isolated=True))
        spec, priority_warnings = _apply_permissions(context, kind, spec, previous)
        with _as_invalid_value(f"[{index}]." if kind is Work.JOB and not isinstance(work, JobSpec) else ""):
            specs[index], policy_warnings = await _apply_policy(context, kind, owner, spec, previous)
        warnings |= dict.fromkeys((*group_warnings, *priority_warnings, *policy_warnings))
        warnings |= dict.fromkeys(ineffective_options(services, spec) if kind is not Work.SITE else ())
    for spec in specs:
        require_version(spec, services.cluster_version)
    waits: list[str] = []
    is_plan = dry_run or (context.declares("plan") and context.flag("plan"))
    if kind in (Work.JOB, Work.RERUN, Work.SERVICE, Work.SCHEDULE) and not is_plan:
        await require_uploads(services, owner, specs)
    if kind in (Work.JOB, Work.RERUN, Work.SCHEDULE):
        waits = await warnings_of(context, owner, specs[0] if isinstance(work, JobSpec) else specs)
    elif kind is Work.UPDATE and context.job.state is State.PENDING:
        reasons = services.jobs.warnings(context.job.owner, specs[0])
        known = services.jobs.warnings(context.job.owner, context.job.spec)
        waits = [each for each in reasons if warning_code(each) == WarningCode.BEYOND_LIMIT or each not in known]
    elif kind is Work.SERVICE:
        waits = await dependency_warnings(context, specs)
    if kind in (Work.JOB, Work.RERUN, Work.SCHEDULE, Work.SERVICE, Work.EXTRA_RUN):
        waits += await _check_subdirectories(context, owner, specs, dry_run=dry_run)
        warnings |= dict.fromkeys(image_warnings(services, specs))
    if kind is Work.SERVICE:
        waits += await _claim_host_names(context, owner, specs, is_plan=is_plan)
    with _as_invalid_value():
        return await commit(specs), [*waits[:WARNINGS_MAX], *list(warnings)[:WARNINGS_MAX]]


@contextmanager
def _as_invalid_value(prefix: str = "") -> Iterator[None]:
    try:
        yield
    except InvalidSpec as error:
        raise InvalidValue(
            prefix + body_field(error.field), error.value, error.expected, code=error.error_code
        ) from None


# --- Defaults


def _with_defaults(context: RequestContext, spec: JobSpec) -> JobSpec:
    """Return the spec with its host user (never root) and network mode filled in.

    A job with the `auto` network mode uses the host network if it is allowed to.
    """
    account = context.principal.account
    needs_host_user = spec.script is not None or HOST_IMAGE in (spec.image, spec.network)
    if needs_host_user and account is not None and account.uid != 0:
        spec = replace(spec, user=account)
    elif (
        spec.image == HOST_IMAGE
        and context.principal.admin
        and (spec.script is None or spec.script.stdout == os.devnull)
    ):
        # That account cannot write a script's output file into the submitter's directory.
        spec = replace(spec, user=context.services.admin_account)
    if spec.network != AUTO_NETWORK:
        return spec
    use_host_network = context.services.host_network and spec.user is not None and spec.networking == Networking()
    return replace(spec, network=HOST_NETWORK if use_host_network else BRIDGE)


def _with_allowed_groups(spec: JobSpec) -> tuple[JobSpec, list[JobWarning]]:
    """Return the spec with no more groups of its host account than all nodes accept, and a warning if it lacks some."""
    if spec.user is None or len(spec.user.groups) < GROUPS_MAX:
        return spec, []
    text = f"the job runs with only the first {GROUPS_MAX} groups of your account, so it cannot access files of other"
    user = replace(spec.user, groups=spec.user.groups[:GROUPS_MAX])
    return replace(spec, user=user), [JobWarning(f"{text} groups", "")]


# --- Permissions


def _apply_permissions(
    context: RequestContext, kind: Work, spec: JobSpec, previous: JobSpec | None
) -> tuple[JobSpec, list[JobWarning]]:
    """Restrict a spec to the caller's permissions. Return it with warnings about what was changed.

    Raises InvalidValue or NotPermitted if the spec is not allowed.
    """
    services, caller = context.services, context.principal
    if previous is None or spec.notify != previous.notify:
        services.check_notify(spec, caller.operator or context.is_host_user or spec.user is not None)
    if kind is Work.SERVICE:
        services.services.check_ports(spec, operator=caller.operator)
        _check_ingress_ports(context, spec)
    if caller.operator or caller.role is Role.DOOR:
        return spec, []
    if (
        spec.security.nesting
        and services.policy.nesting is not Allowed.EVERYONE
        and not (previous and previous.security.nesting)
    ):
        raise NotPermitted(
            "Only operators can use --nesting, which builds need. An operator can allow it with `fofoca settings set "
            "policy/default nesting=everyone`."
        )
    granted = previous.files.volumes if previous is not None else ()
    check_home_directories(services, caller.name, spec, granted, is_site=kind is Work.SITE)
    if previous is None:
        return clamp_priority(spec)
    if kind is not Work.UPDATE:
        return clamp_priority(spec, max(0, previous.priority - previous.queueing.nice))
    if spec.priority > previous.priority:
        raise NotPermitted(
            f"Only operators can raise a job's priority. The priority of job {context.job.id} is {previous.priority}."
        )
    return spec, []


def _check_ingress_ports(context: RequestContext, spec: JobSpec) -> None:
    """A published port applies to every node, so it would take requests from the ingress nodes."""
    for each in spec.networking.publish:
        is_web = each.protocol is Protocol.TCP and (each.host_port or each.port) in (80, 443)
        if is_web and context.services.ingress is not None and context.services.ingress.settings.nodes:
            expected = f"The ingress uses ports 80 and 443. Use --ingress HOST:{each.port}, or publish another port."
            raise InvalidValue("networking.publish", each.text, expected)


async def _claim_host_names(
    context: RequestContext, owner: str, specs: Sequence[JobSpec], *, is_plan: bool
) -> list[str]:
    """Reserve the host names of services for their owner. Return a warning if no node would serve them."""
    if not any(each.deploy.ingress for each in specs) or (ingress := context.services.ingress) is None:
        return []
    for host in ingress.check(owner, specs, operator=context.principal.operator):
        if not is_plan:
            await ingress.claim(owner, host)
    advice = "no node serves --ingress yet. An operator can run `fofoca ingress set --nodes NODE,...`"
    return [] if ingress.settings.nodes else [JobWarning(advice, "")]


async def _apply_policy(
    context: RequestContext, kind: Work, owner: str, spec: JobSpec, previous: JobSpec | None
) -> tuple[JobSpec, list[JobWarning]]:
    """Apply `policy/default` and the groups of the partition to a regular user's work."""
    if context.principal.operator or context.principal.role is Role.DOOR:
        return spec, []
    rules, policy = context.services.job_policy, context.services.policy
    previous = previous if kind is Work.UPDATE else None
    if previous is None or previous.queueing.partition != spec.queueing.partition:
        name, groups = rules.partition_groups(spec)
        if groups and not await trio.to_thread.run_sync(is_in_groups, owner, groups):
            expected = f"Only members of these groups may use this partition: {', '.join(groups)}."
            raise InvalidSpec("queueing.partition", name, expected, code=NOT_A_MEMBER)
    size = attrgetter("request", "limit", "limits")
    has_same_size = previous is not None and size(spec) == size(previous)
    payer = attrgetter("queueing.account", "queueing.qos", "queueing.partition")
    if previous is None or payer(spec) != payer(previous):
        user_bounds.check_new_work(rules, policy, owner, spec)
    elif has_same_size:
        return spec, []
    if previous is not None and context.job.state is not State.PENDING and not has_same_size:
        user_bounds.check_resize(policy)
    # A site reserves less than its limits by design, and its owner cannot raise the request.
    return user_bounds.clamp(replace(policy, bursting=True) if kind is Work.SITE else policy, spec)


# --- Risks


async def _check_subdirectories(
    context: RequestContext, owner: str, specs: Sequence[JobSpec], *, dry_run: bool
) -> list[str]:
    """Return warnings for the mounts of subdirectories that a volume lacks.

    A read-only mount is a risk instead, because the task would find no data. This does not apply if an earlier job or
    another service of the project may still create the directory.
    """
    warnings: list[str] = []
    dangers: dict[str, None] = {}
    written = {_volume_of(each) for spec in specs for each in spec.files.volumes if not each.read_only}
    for spec in specs:
        for mount in spec.files.volumes:
            may_appear = spec.queueing.after or spec.project or (spec.workflow and _volume_of(mount) in written)
            narrowed = replace(spec, files=replace(spec.files, volumes=(mount,)))
            absent = await context.services.jobs.subdirectory_warnings(owner, narrowed)
            if mount.read_only and not may_appear:
                dangers |= dict.fromkeys(f"{each[0].upper()}{each[1:]}." for each in absent)
            else:
                warnings += absent
    if (warnings or dangers) and context.declares("strict") and context.flag("strict"):
        raise WouldWait([*warnings, *dangers][:WARNINGS_MAX])
    if dangers:
        remedy = "Correct the path, or create the directory."
        risks = (Risk(RiskCode.MISSING_SUBDIRECTORY, each, remedy) for each in list(dangers)[:WARNINGS_MAX])
        context.check_risks(*risks, may_ask=not dry_run)
    return warnings


def _volume_of(mount: Volume) -> tuple[str, str]:
    return mount.name, mount.folder.partition("/")[0]
