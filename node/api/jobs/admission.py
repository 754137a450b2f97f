"""Admit a request that creates or changes work. Every route that does so must call `admit`.

tests/node/api/test_admission.py fails for a route that does not.
"""

import enum
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from operator import attrgetter

import trio
from msgspec.structs import replace

from node.api.framework import host_accounts
from node.api.framework.request import RequestContext
from node.api.jobs.admission_checks import Request, run_checks
from node.api.jobs.admission_context import Submitter, check_output_files, with_context, with_service_context
from node.api.jobs.admission_rule import with_submit_rule
from node.api.jobs.partitions import admit_partitions
from node.api.jobs.row_resources import with_row_sizes
from node.api.jobs.shards import with_shard_size, with_shards_as_part
from node.api.jobs.warnings import WARNINGS_MAX, dependency_warnings, ineffective_options, warnings_of
from node.api.schema.job_schema import AUTO_NETWORK, body_field
from node.api.storage.files import require_uploads
from node.base.errors import InvalidValue, NotPermitted, WouldWait
from node.security.tokens import Role
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import (
    WarningCode,
    WarningText,
    as_advice,
    as_delay,
    warning_code,
)
from scheduler.model.risk import Risk, RiskCode
from scheduler.model.row_sizes import joined, joined_warnings, naming_row, row_specs
from scheduler.model.spec.files import Volume
from scheduler.model.spec.gang import check as check_gang
from scheduler.model.spec.networking import ALWAYS_ISOLATED, BRIDGE, HOST_NETWORK, Networking
from scheduler.model.spec.user import GROUPS_MAX, HOST_IMAGE
from scheduler.model.used_options import require_version
from scheduler.settings.change import Change, Source

_ISOLATION = attrgetter("project", "networking.isolated")
_INGRESS = attrgetter("deploy.ingress")
_PARTITION = attrgetter("queueing.partition", "queueing.partitions")


class Work(enum.Enum):
    """The kind of object that a request creates or changes."""

    JOB = enum.auto()
    RERUN = enum.auto()
    """A copy of a finished job, which keeps its host account."""
    SCHEDULE = enum.auto()
    SERVICE = enum.auto()
    """A service or system container."""
    SITE = enum.auto()


async def admit[Result](
    context: RequestContext,
    kind: Work,
    work: JobSpec | Change | Sequence[JobSpec | Change],
    commit: Callable[[list[JobSpec]], Awaitable[Result]],
    *,
    owner: str = "",
    dry_run: bool = False,
    submitter: Submitter | None = None,
) -> tuple[Result, list[WarningText]]:
    """Apply defaults, permissions, the version check and limits to work. Return the result of `commit`, and warnings.

    A plain spec in `work` is new work. `owner` defaults to the caller.

    `commit` receives the admitted specs and must contain all side effects. The limits depend on the other work, so the
    scheduler applies them atomically within `commit`, before volumes are created (`HomeService._commit`).
    """
    request = _request(context, kind, owner or context.principal.name)
    is_list = not isinstance(work, JobSpec | Change)
    submissions = [work] if isinstance(work, JobSpec | Change) else work
    changes: list[Change] = []
    warnings: list[WarningText] = []
    for index, submission in enumerate(submissions):
        change = submission if isinstance(submission, Change) else Change(submission)
        field_prefix = f"[{index}]." if is_list and kind is Work.JOB else ""
        with _as_invalid_value(field_prefix):
            if change.source is Source.DEFINITION and kind in (Work.JOB, Work.SCHEDULE):
                may_sync = kind is Work.JOB and not dry_run
                spec, context_warnings = with_context(context, change.new, submitter, may_sync=may_sync)
                if spec.env is not change.new.env and context.services.jobs.machine.version.allows(11):
                    spec = replace(spec, own_variables=tuple(dict(change.new.env)))
                change = replace(change, new=spec)
                warnings += context_warnings
            elif change.source is Source.DEFINITION and kind is Work.SERVICE:
                spec, context_warnings = with_service_context(context, change.new, submitter)
                change = replace(change, new=spec)
                warnings += context_warnings
            spec, spec_warnings = await _admit_each_size(context, kind, request, change)
        changes.append(replace(change, new=spec))
        warnings += spec_warnings

    is_plan = dry_run or (context.declares("plan") and context.flag("plan"))
    wait_reasons: list[WarningText] = []
    if kind is not Work.SITE:
        defined_specs = [change.new for change in changes if change.source is Source.DEFINITION]
        if not is_plan:
            await require_uploads(context.services, request.owner, defined_specs)
        wait_reasons += await _reasons_to_wait(context, request, changes, is_list=is_list)
        # The volumes of a schedule may have changed since it was defined.
        if kind is Work.SCHEDULE:
            starting_specs = [change.new for change in changes if change.grows]
        else:
            starting_specs = defined_specs
        wait_reasons += await _check_subdirectories(context, request.owner, starting_specs)
        for spec in starting_specs:
            warnings += context.services.jobs.volume_name_warnings(request.owner, spec)

    async with _host_names(request, changes, is_plan=is_plan) as ingress_warnings:
        with _as_invalid_value():
            result = await commit([change.new for change in changes])
    wait_reasons += ingress_warnings
    distinct_warnings = list(dict.fromkeys(warnings))
    return result, [*wait_reasons[:WARNINGS_MAX], *distinct_warnings[:WARNINGS_MAX]]


def _request(context: RequestContext, kind: Work, owner: str) -> Request:
    caller = context.principal
    return Request(
        context.services,
        context.services.policy,
        owner,
        is_operator=caller.operator,
        is_regular_user=not caller.operator and caller.role is not Role.DOOR,
        is_host_user=context.is_host_user,
        is_service=kind is Work.SERVICE,
        is_site=kind is Work.SITE,
    )


async def _admit_each_size(
    context: RequestContext, kind: Work, request: Request, change: Change
) -> tuple[JobSpec, list[WarningText]]:
    """Like `_admit_change`. If a sweep's rows set their own resources, admit each size as a job of its own."""
    spec = with_row_sizes(change.new) if change.source is Source.DEFINITION else change.new
    if spec.row_sizes is None or change.source is Source.EDIT:  # No update can change what depends on the size.
        return await _admit_change(context, kind, request, replace(change, new=spec))
    require_version(spec, context.services.jobs.machine.version)
    specs = row_specs(spec)
    warnings = {}
    for row, own in specs.items():
        with naming_row(spec, row, NotPermitted):
            specs[row], warnings[row] = await _admit_change(context, kind, request, replace(change, new=own))
    return joined(spec, specs), joined_warnings(spec, warnings)


async def _admit_change(
    context: RequestContext, kind: Work, request: Request, change: Change
) -> tuple[JobSpec, list[WarningText]]:
    """Return the new spec of a change with its defaults and within the caller's bounds, and warnings."""
    spec = change.new
    warnings: list[WarningText] = []
    if change.source is Source.DEFINITION:
        if kind in (Work.JOB, Work.SCHEDULE):
            # Of the work for another user, only a schedule gets the caller's host account.
            is_own = request.owner == context.principal.name
            if kind is Work.SCHEDULE or is_own:
                spec = _with_host_user(context, spec)
            spec = _with_network_mode(context, spec)
            spec, warnings = _with_allowed_groups(spec)
            if spec.user is not None and not is_own:
                warnings.append(_shared_account_warning(spec.user.name, request.owner))
        spec = _with_isolation(kind, replace(change, new=spec))
    host_accounts.check_change(context.services.admission, context.principal, replace(change, new=spec))
    if spec.gang is not None and spec.gang.is_flexible:  # The checks below divide by its counts and iterate over them.
        check_gang(spec.gang, spec.request)
    spec = with_shards_as_part(request, replace(change, new=spec))
    if kind in (Work.JOB, Work.RERUN, Work.SCHEDULE):
        spec, rule_warnings = await with_submit_rule(request, replace(change, new=spec))
        warnings += rule_warnings
        change = replace(change, new=spec)
    spec = with_shard_size(request, replace(change, new=spec))
    if change.affects(_PARTITION):
        queued = change.old if change.source is Source.EDIT else None
        spec, partition_warnings = await admit_partitions(request, spec, queued)
        warnings += partition_warnings
    if change.source is Source.DEFINITION and kind in (Work.JOB, Work.RERUN, Work.SCHEDULE):
        spec = context.services.jobs.machine.with_needed_nodes(request.owner, spec)
    spec, check_warnings = run_checks(request, replace(change, new=spec))
    warnings += check_warnings
    if change.source is Source.DEFINITION:
        check_output_files(context, spec)
    require_version(spec, context.services.jobs.machine.version)
    if kind is not Work.SITE and change.source is not Source.STORED:
        warnings += ineffective_options(context.services, spec)
    return spec, warnings


@contextmanager
def _as_invalid_value(prefix: str = "") -> Iterator[None]:
    try:
        yield
    except InvalidSpec as error:
        raise InvalidValue(
            prefix + body_field(error.field), error.value, error.expected, code=error.error_code
        ) from None


# --- Defaults


def _with_isolation(kind: Work, change: Change) -> JobSpec:
    """Isolate a project's work. A partial update must not cut off a service that an earlier release has deployed."""
    spec = change.new
    is_inherited = change.is_partial and change.old is not None and _ISOLATION(change.old) == _ISOLATION(spec)
    # A service stays in its project even if its new definition names none.
    is_in_project = spec.project or (kind is Work.SERVICE and change.old is not None and change.old.project)
    if is_inherited or not is_in_project:
        return spec
    if spec.networking.isolated is False and kind is not Work.RERUN:
        raise InvalidSpec("networking.isolated", "false", ALWAYS_ISOLATED)
    return replace(spec, networking=replace(spec.networking, isolated=True))


def _with_host_user(context: RequestContext, spec: JobSpec) -> JobSpec:
    """Return the spec with its host user (never root) filled in."""
    account = context.principal.account
    rules = context.services.admission
    if rules.is_lab and not rules.has_containers:  # Plain processes run as the lab's owner.
        return spec
    needs_host_user = spec.script is not None or HOST_IMAGE in (spec.image, spec.network)
    writes_output_file = spec.script is not None and spec.script.stdout != os.devnull
    if needs_host_user and account is not None and account.uid != 0:
        spec = replace(spec, user=account)
        if context.principal.is_sandboxed:
            spec = replace(spec, security=replace(spec.security, sandbox=True))
    elif spec.image == HOST_IMAGE and context.principal.admin and (rules.shares_files or not writes_output_file):
        # The admin account cannot write a script's output file into the submitter's directory.
        spec = replace(spec, user=rules.admin_account)
    return spec


def _shared_account_warning(account: str, owner: str) -> WarningText:
    text = f"the jobs run as the local account {account}, so {owner} can read their output but cannot enter them"
    return as_advice(f"{text}. To avoid that, let {owner} create the schedule")


def _with_network_mode(context: RequestContext, spec: JobSpec) -> JobSpec:
    """Resolve the `auto` network mode, which selects the host network if the job is allowed to use it."""
    if spec.network != AUTO_NETWORK:
        return spec
    use_host_network = (
        context.services.admission.host_network and spec.user is not None and spec.networking == Networking()
    )
    return replace(spec, network=HOST_NETWORK if use_host_network else BRIDGE)


def _with_allowed_groups(spec: JobSpec) -> tuple[JobSpec, list[WarningText]]:
    """Return the spec with no more groups of its host account than all nodes accept, and a warning if it lacks some."""
    if spec.user is None or len(spec.user.groups) < GROUPS_MAX:
        return spec, []
    text = f"the job runs with only the first {GROUPS_MAX} groups of your account"
    warning = as_advice(f"{text}, so it cannot access files of other groups")
    user = replace(spec.user, groups=spec.user.groups[:GROUPS_MAX])
    return replace(spec, user=user), [warning]


# --- Steps that need I/O


@asynccontextmanager
async def _host_names(
    request: Request, changes: Sequence[Change], *, is_plan: bool
) -> AsyncIterator[list[WarningText]]:
    """Claim the host names of services, unless the block is refused. Yield a warning if no node would serve them."""
    ingress = request.services.admission.ingress
    chosen = [change.new for change in changes if change.source is not Source.STORED and change.affects(_INGRESS)]
    specs = [spec for spec in chosen if spec.deploy.ingress]
    if not specs or not request.is_service:
        yield []
        return
    warnings: list[WarningText] = []
    if not ingress.nodes:
        advice = "no node serves --ingress yet. An operator can run `fofoca ingress set --nodes NODE,...`"
        warnings.append(as_delay(advice))
    # The owner's deployments take turns, so that none relies on a claim that a refusal then withdraws.
    lock = request.services.merge_locks.setdefault(f"host names {request.owner}", trio.Lock())
    async with lock:
        unclaimed = ingress.check(request.owner, specs, operator=request.is_operator)
        async with ingress.claiming(request.owner, [] if is_plan else unclaimed):
            yield warnings


async def _reasons_to_wait(
    context: RequestContext, request: Request, changes: Sequence[Change], *, is_list: bool
) -> list[WarningText]:
    """Return the reasons why the work would stay pending. Raises WouldWait instead if the request is strict."""
    defined_specs = [change.new for change in changes if change.source is Source.DEFINITION]
    if request.is_service:
        return await dependency_warnings(context, defined_specs)
    if defined_specs:
        return await warnings_of(context, request.owner, defined_specs if is_list else defined_specs[0])
    reasons = []
    for change in changes:
        if change.old is None or change.source is Source.STORED or change.is_running_job:
            continue
        old_reasons = context.services.jobs.warnings(request.owner, change.old)
        for reason in context.services.jobs.warnings(request.owner, change.new):
            if warning_code(reason) == WarningCode.BEYOND_LIMIT or reason not in old_reasons:
                reasons.append(reason)
    return reasons


# --- Risks


async def _check_subdirectories(context: RequestContext, owner: str, specs: Sequence[JobSpec]) -> list[WarningText]:
    """Return warnings for the mounts of subdirectories that a volume lacks.

    A read-only mount is a risk instead, because the task would find no data. This does not apply if an earlier job or
    another service of the project may still create the directory.
    """
    warnings: list[WarningText] = []
    dangers: dict[str, None] = {}
    written_volumes = {_volume_of(volume) for spec in specs for volume in spec.files.volumes if not volume.read_only}
    for spec in specs:
        for mount in spec.files.volumes:
            may_appear = spec.queueing.after or spec.project or (spec.workflow and _volume_of(mount) in written_volumes)
            single_mount_spec = replace(spec, files=replace(spec.files, volumes=(mount,)))
            mount_warnings = await context.services.jobs.subdirectory_warnings(owner, single_mount_spec)
            if mount.read_only and not may_appear:
                dangers |= dict.fromkeys(f"{warning[0].upper()}{warning[1:]}." for warning in mount_warnings)
            else:
                warnings += mount_warnings
    if (warnings or dangers) and context.declares("strict") and context.flag("strict"):
        raise WouldWait([*warnings, *dangers][:WARNINGS_MAX])
    if dangers:
        remedy = "Correct the path, or create the directory."
        risks = (Risk(RiskCode.MISSING_SUBDIRECTORY, danger, remedy) for danger in list(dangers)[:WARNINGS_MAX])
        context.check_risks(*risks)
    return warnings


def _volume_of(mount: Volume) -> tuple[str, str]:
    return mount.name, mount.folder.partition("/")[0]
