"""Endpoints to upload, download, list and remove the archives that hold uploads and artifacts.

Every request concerns the archives of one owner. Another user's archive is indistinguishable from a missing one.
"""

from collections.abc import AsyncIterator, Sequence

import msgspec
from starlette.responses import Response, StreamingResponse

from node.api.framework import node_documents
from node.api.framework.parameters import OF_USER, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import BYTES, MISSING, ResponseType, call, route
from node.api.framework.services import Services
from node.base.errors import InvalidValue, NotFound, TooLarge
from node.containers.allocations.work_directories import ARTIFACTS_CALL, Archives
from node.files.exchange import DIGESTS_PER_QUERY, Copies, StoredCopy
from scheduler.model.errors import OperationNotAllowed, UnknownJob
from scheduler.model.formatting import abbreviate_list, format_size
from scheduler.model.job import JobSpec
from scheduler.model.risk import Risk, RiskCode
from scheduler.model.spec.transfers import DIGEST, DIGEST_EXPECTED, Input


class FileDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An archive of uploaded files or artifacts. `nodes` lists the nodes that have a copy.

    Artifacts that their owner has not downloaded expire in the year 9999.
    """

    digest: str
    size_bytes: int
    nodes: list[str]
    expires_unix_s: float


class DigestsDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A list of archives, by digest."""

    digests: list[str]


@route("GET /v1/files", OF_USER, headers=MISSING)
async def list_files(context: RequestContext) -> list[FileDocument]:
    """List your uploads and artifacts on the reachable nodes, in order of expiry."""
    located = await _survey(context, None)
    documents = (_document(*entry) for entry in located.items())
    current = (
        document for document in documents if not context.services.files.store.is_obsolete(document.expires_unix_s)
    )
    return sorted(current, key=lambda document: document.expires_unix_s)


@route("POST /v1/files/missing")
async def missing_files(context: RequestContext, body: DigestsDocument) -> DigestsDocument:
    """Return the digests that you still have to upload, and postpone the expiry of the others."""
    return DigestsDocument(await context.services.files.missing(context.principal.name, _listed(body)))


@route("POST /v1/files/expendable")
async def mark_expendable(context: RequestContext, body: DigestsDocument) -> DigestsDocument:
    """Allow the eviction of these archives when you reach your quota. Return those that the cluster has."""
    located = await context.services.files.locate(context.principal.name, _listed(body), "expend")
    return DigestsDocument(list(located))


def _listed(body: DigestsDocument) -> list[str]:
    if len(body.digests) > DIGESTS_PER_QUERY:
        raise InvalidValue("digests", len(body.digests), f"List at most {DIGESTS_PER_QUERY:,} digests per request.")
    return body.digests


@route("PUT /v1/files/{digest}", status=201, body_type=BYTES)
async def upload_file(context: RequestContext) -> FileDocument:
    """Upload a tar archive for `files.uploads`. The response is sent when a second node has a copy."""
    files = context.services.files
    owner = context.principal.name
    digest = _digest(context)
    declared_length = context.request.headers.get("content-length", "")[:20]
    quota_bytes = files.store.quota_bytes
    if declared_length.isdecimal() and int(declared_length) > quota_bytes:
        raise TooLarge(f"The upload exceeds the quota of {format_size(quota_bytes)} per node (files.quota_bytes).")
    _, nodes = await files.add(owner, context.stream(2 * quota_bytes + (16 << 20)), digest)
    copy = StoredCopy(files.store.size(owner, digest) or 0, files.store.expires_unix_s(owner, digest))
    return _document(digest, dict.fromkeys(nodes, copy))


@route(
    "GET /v1/files/{digest}",
    OF_USER,
    Parameter("offset", "integer", "number of bytes to skip, to resume a download", 1 << 50),
    responses=(ResponseType("application/x-tar"),),
)
async def download_file(context: RequestContext) -> Response:
    """Download an upload or a task's artifacts as a tar archive. Only the owner's download lets artifacts expire."""
    offset = context.integer("offset")
    size_bytes, chunks = await context.services.files.open(
        context.owner_named(), _digest(context), offset, skips_obsolete=True
    )

    async def content() -> AsyncIterator[bytes]:
        async for chunk in chunks:
            yield chunk
        if context.owner_named() == context.principal.name:  # An operator's backup is no delivery.
            context.services.files.mark_downloaded_soon(context.principal.name, _digest(context))

    return StreamingResponse(
        content(), media_type="application/x-tar", headers={"content-length": str(max(0, size_bytes - offset))}
    )


@route(
    "DELETE /v1/files/{digest}",
    OF_USER,
    Parameter("force", ("no", "yes"), "remove files that workloads need"),
    headers=MISSING,
)
async def remove_file(context: RequestContext) -> FileDocument:
    """Remove an archive from all nodes. An absent host deletes its copy when it returns.

    The response warns about workloads that still need it.
    """
    digest = _digest(context)
    dependents = node_documents.dependents(context.services)
    if not context.flag("force"):
        labels = await dependents.of_archive(context.owner_named(), digest)
        if labels:
            danger = f"Without the files {digest[:19]}, these workloads fail to start: {abbreviate_list(labels, 5)}."
            remedy = "Wait for them to finish, or remove them first."
            context.check_risks(Risk(RiskCode.IN_USE, danger, remedy, option="--force"))
    removed = await _survey(context, [digest], "remove")
    absent = sorted({*context.missing, *context.sleeping})
    if digest not in removed:
        advice = f" Try again when these hosts are running: {abbreviate_list(absent, 5)}." if absent else ""
        raise NotFound(f"No reachable node has the files {digest[:19]}.{advice}")
    may_have_copies = absent or context.services.hosts.records.removed()  # A removed host can return too.
    # The record also makes the tasks that need the files fail, instead of waiting for a host that is absent later.
    if (may_have_copies or context.flag("force")) and context.services.files.removals is not None:
        await context.services.files.removals.record(context.owner_named(), digest)
    return _document(digest, removed[digest])


async def _survey(context: RequestContext, digests: Sequence[str] | None, action: str = "") -> Copies:
    """Query all hosts for the selected owner's archives, and name those that may have further copies."""
    hosts = context.services.hosts.others()  # A host that returns during the survey has still missed it.
    copies, silent = await context.services.files.survey(context.owner_named(), digests, action)
    context.report_absent([*silent, *hosts.unreachable], hosts.sleeping)
    return copies


def _digest(context: RequestContext) -> str:
    digest = context.path("digest")
    if not DIGEST.fullmatch(digest):
        raise InvalidValue("digest", digest, DIGEST_EXPECTED)
    return digest


def _document(digest: str, copies: dict[str, StoredCopy]) -> FileDocument:
    return FileDocument(
        digest=digest,
        size_bytes=max(copy.size_bytes for copy in copies.values()),
        nodes=sorted(copies),
        expires_unix_s=max(copy.expires_unix_s for copy in copies.values()),
    )


async def require_uploads(services: Services, owner: str, specs: Sequence[JobSpec]) -> None:
    """Raise InvalidValue if the cluster lacks an upload of these jobs. Malformed digests are left to validation."""
    digests = [digest for spec in specs for digest in spec.files.archives if DIGEST.fullmatch(digest)]
    if not digests:
        return
    missing = await services.files.missing(owner, digests)
    if missing:
        raise InvalidValue(
            "files.uploads", missing[0], "No reachable node has this upload. It may have expired. Upload it again."
        )


@call(ARTIFACTS_CALL)
async def list_artifacts(services: Services, request: tuple[str, Input]) -> Archives:
    """Return the artifacts of a local job to a node that runs a task which has them as input."""
    owner, source = request
    await services.jobs.recall([source.job])
    sources = services.jobs.machine.with_ancestors(source)
    await services.jobs.recall(each.job for each in sources)
    try:
        return [archive for each in sources for archive in services.jobs.machine.artifacts_of(owner, each)]
    except (UnknownJob, OperationNotAllowed) as error:
        raise NotFound(str(error)) from None
