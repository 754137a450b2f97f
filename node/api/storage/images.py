"""Endpoints to list, import, pull, build, export, remove and prune images.

Image data is streamed to and from the store of the node that receives the request. Administrators manage the names that
all users share. Other users can own images, within a quota (see node/images/user_names.py).
"""

import re
import time
from collections.abc import AsyncIterator, Collection
from functools import partial

import msgspec
import trio
from starlette.responses import Response, StreamingResponse

from node.api.framework.forward import collect_from_all, forward_to_each
from node.api.framework.parameters import CACHE, Parameter
from node.api.framework.problems import from_error
from node.api.framework.request import RequestContext
from node.api.framework.routes import BYTES, MISSING, ResponseType, route
from node.api.schema.image_documents import (
    ImageCopyDocument,
    ImageDocument,
    ImageNameDocument,
    PrunedDocument,
    PruneDocument,
)
from node.api.schema.render import to_document
from node.base.errors import Conflict, InvalidValue, NodeError, NotFound, NotPermitted, UnknownImage
from node.images.build import BuildRequest, parse_build_request
from node.images.exchange import ImageExchange
from node.images.reference import parse_image_name
from node.images.stack import ImageStack
from node.images.store import Image
from node.images.user_names import REGISTRY, is_foreign, namespace, owned_name
from scheduler.model.formatting import did_you_mean, format_size
from scheduler.model.notice import NoticeKind

PATH = "/v1/images"
PRUNE_TIMEOUT_S = 20.0
USERS_SHOWN_MAX = 100
USER_IMAGES_MAX = 200
KEEP_LAST_MAX = 10_000
DIGEST_START = re.compile(r"sha256:[0-9a-f]{8,64}")
UNUSED_FOR_S_MAX = 10 * 366 * 86_400
PROGRAMS_MAX = 20
_PROGRAMS = Parameter(
    "programs", "string", f"list only the images with all these programs, up to {PROGRAMS_MAX}, separated by commas"
)


@route("GET /v1/images", CACHE, _PROGRAMS, headers=MISSING)
async def list_images(context: RequestContext, *, images: ImageExchange) -> list[ImageDocument]:
    """List all images and the nodes that have them. Users see only their own tasks among an image's users."""
    programs = context.text("programs")
    if programs.count(",") >= PROGRAMS_MAX or not programs.isprintable():
        raise InvalidValue("programs", programs[:80], f"List at most {PROGRAMS_MAX} names.")
    return await list_cluster_images(context, images, programs)


def _has_programs(images: ImageExchange, image: Image, programs: str) -> bool:
    try:
        stack = ImageStack((images.store.rootfs(image.digest),), image.config)
        return all(map(stack.has_program, programs.split(",")))
    except NodeError, OSError:  # The image is being fetched or removed, or a name is too long.
        return False


async def list_cluster_images(
    context: RequestContext, images: ImageExchange, programs: str = ""
) -> list[ImageDocument]:
    principal = context.principal
    local_tasks = context.services.jobs.machine.held_tasks()
    if principal.operator:
        visible_jobs = None
    else:
        visible_jobs = {str(task.job) for task in local_tasks if task.owner == principal.name}
    listed = [image for image in images.list() if _is_visible(context, image.name)]
    if programs:
        listed = [image for image in listed if await trio.to_thread.run_sync(_has_programs, images, image, programs)]
    local_images = [_document(context, image, visible_jobs) for image in listed]
    if context.forwarded:
        return local_images
    others = await collect_from_all(context, ImageDocument, get=None if programs else PATH, from_disk=True)
    return _merged([*local_images, *others])


def _is_visible(context: RequestContext, name: str) -> bool:
    """Return whether the caller may see an image. One without a name may have been another user's."""
    if context.principal.operator:
        return True
    if name:
        return not is_foreign(name, context.principal.name)
    return not context.services.policy.user_images_bytes_max


@route(
    "GET /v1/images/{reference:path}/export",
    Parameter("format", ("rootfs", "docker"), "a root file system, or an archive for `docker load`"),
    responses=(ResponseType("application/x-tar"),),
)
async def export(context: RequestContext, *, images: ImageExchange) -> Response:
    """Export an image's root file system as a tar archive. The reference is a name, or the start of a digest."""
    reference = context.path("reference")
    if context.text("format") == "docker":
        archive = await images.export_for_docker(reference, context.principal.name)
        return StreamingResponse(archive, media_type="application/x-tar")
    if not DIGEST_START.fullmatch(reference):
        return StreamingResponse(await images.export(*_reference(context, images)), media_type="application/x-tar")
    # An image that has lost its name can be backed up only by its digest.
    digests = {
        image.digest for image in await list_cluster_images(context, images) if image.digest.startswith(reference)
    }
    if len(digests) != 1:
        raise NotFound(
            f"{len(digests) or 'No'} images have the digest {reference}. `fofoca image ls` lists them.",
            code=UnknownImage.error_code,
        )
    return StreamingResponse(await images.export_content(digests.pop()), media_type="application/x-tar")


@route(
    "POST /v1/images/{reference:path}/build",
    responses=(ResponseType("application/x-ndjson"),),
    body_type=BuildRequest,
    admins="build images",
)
async def build(context: RequestContext, *, images: ImageExchange) -> Response:
    """Build an image. Each step is reported as a line of JSON. The last line holds the image or the error."""
    name, tag = msgspec.structs.astuple(parse_image_name(context.path("reference")))
    request = parse_build_request(await context.body())
    return StreamingResponse(_stream_build(context, images, name, tag, request), media_type="application/x-ndjson")


async def _stream_build(
    context: RequestContext, images: ImageExchange, name: str, tag: str, request: BuildRequest
) -> AsyncIterator[bytes]:
    try:
        async for step in images.build(name, tag, request):
            if isinstance(step, Image):
                context.record_event(NoticeKind.IMAGE_IMPORTED, f"built {name}:{tag} as {step.digest}")
            line: object = {"image": _document(context, step)} if isinstance(step, Image) else {"progress": step}
            yield msgspec.json.encode(line) + b"\n"
    except Exception as error:  # noqa: BLE001 (the status line is already sent, and from_error logs unexpected errors)
        yield _problem_line(error)


@route("POST /v1/images/{reference:path}/pull", responses=(ResponseType("application/x-ndjson"),))
async def pull(context: RequestContext, *, images: ImageExchange) -> Response:
    """Pull an image from an allowed registry. The response has the same lines as that of a build."""
    pinned = await images.pin(context.path("reference"))
    return StreamingResponse(_stream_pull(context, images, pinned), media_type="application/x-ndjson")


async def _stream_pull(context: RequestContext, images: ImageExchange, pinned: str) -> AsyncIterator[bytes]:
    yield msgspec.json.encode({"progress": f"Pulling {pinned}"}) + b"\n"
    try:
        image = await images.pull(pinned)
        yield msgspec.json.encode({"image": _document(context, image, visible_jobs=())}) + b"\n"
    except Exception as error:  # noqa: BLE001 (as in `_stream_build`)
        yield _problem_line(error)


def _problem_line(error: Exception) -> bytes:
    return b'{"problem": ' + bytes(from_error(error).body) + b"}\n"


@route("GET /v1/images/{reference:path}", headers=MISSING)
async def show(context: RequestContext, *, images: ImageExchange) -> list[ImageDocument]:
    """Show an image by name or digest. A digest that has several names is listed once for each name."""
    reference = context.path("reference")
    cluster_images = await list_cluster_images(context, images)
    if DIGEST_START.fullmatch(reference):
        full_name = reference
        matches = [image for image in cluster_images if image.digest.startswith(reference)]
    else:
        full_name = ":".join(_reference(context, images))
        matches = [image for image in cluster_images if full_name == f"{image.name}:{image.tag}"]
    if not matches:
        suggestion = did_you_mean(full_name, (f"{image.name}:{image.tag}" for image in cluster_images if image.name))
        if context.missing:
            missing_note = f" (no response from {', '.join(sorted(context.missing))})"
        else:
            missing_note = ""
        raise NotFound(f"Image {full_name} not found{missing_note}.{suggestion}", code=UnknownImage.error_code)
    return matches


@route("PUT /v1/images/{reference:path}", status=201, body_type=BYTES)
async def put(context: RequestContext, *, images: ImageExchange) -> ImageDocument:
    """Import an image. The request body is an archive, which is streamed into this node's store.

    An administrator's image is available to all users. Any other image belongs to the caller, and counts towards
    `user_images_bytes_max` in `policy/default`.
    """
    bytes_max = context.services.bounds.image_bytes_max
    quota_bytes = context.services.policy.user_images_bytes_max
    if context.principal.admin:
        name, tag = msgspec.structs.astuple(parse_image_name(context.path("reference")))
        image = await images.put(name, tag, context.stream(bytes_max))
    elif quota_bytes:
        name, tag = msgspec.structs.astuple(
            owned_name(parse_image_name(context.path("reference")), context.principal.name)
        )
        check = partial(_check_quota, context, images, f"{name}:{tag}", quota_bytes)
        check(size_bytes=1)  # Fail before the upload if not even the smallest image fits.
        image = await images.put(name, tag, context.stream(min(bytes_max, 2 * quota_bytes)), check)
    else:
        raise NotPermitted(
            "Only administrators can import images. An operator can give users a quota with `fofoca settings set "
            "policy/default user_images_max=10G`."
        )
    context.record_event(NoticeKind.IMAGE_IMPORTED, f"imported {name}:{tag} as {image.digest}")
    return _document(context, image)


def _check_quota(
    context: RequestContext, images: ImageExchange, full_name: str, quota_bytes: int, size_bytes: int
) -> None:
    sizes = images.sizes_of(context.principal.name) | {full_name: size_bytes}
    if sum(sizes.values()) > quota_bytes or len(sizes) > USER_IMAGES_MAX:
        raise Conflict(
            f"Your images would exceed the quota of {format_size(quota_bytes)} and {USER_IMAGES_MAX} names. "
            "Remove some with `fofoca image rm`.",
            code="limit-exceeded",
        )


@route("DELETE /v1/images/{reference:path}")
async def remove(context: RequestContext, *, images: ImageExchange) -> ImageNameDocument:
    """Remove an image's name from all nodes, and its content from nodes as soon as no workload needs it."""
    name, tag = _reference(context, images)
    if not (context.principal.admin or name.startswith(namespace(context.principal.name))):
        raise NotPermitted("Only administrators can remove images, except your own.")
    await images.remove(name, tag)
    context.record_event(NoticeKind.IMAGE_REMOVED, f"removed {name}:{tag}")
    return ImageNameDocument(name, tag)


@route(
    "DELETE /v1/images",
    Parameter(
        "unused_for_s", "integer", "remove only images that have been unused for this many seconds", UNUSED_FOR_S_MAX
    ),
    Parameter("keep_last", "integer", "also remove all but the newest N tags of each name", KEEP_LAST_MAX),
    Parameter("dry_run", ("no", "yes"), "report what would be removed, without removing it"),
    headers=MISSING,
    admins="remove images",
)
async def prune(context: RequestContext, *, images: ImageExchange) -> PruneDocument:
    """Remove unnamed and redundant images from every node, except those that a workload or a rollback needs."""
    unused_for_s = context.integer("unused_for_s")
    keep_last = context.integer("keep_last")
    dry_run = context.flag("dry_run")
    if keep_last:
        names = await _prune_names(context, images, keep_last, unused_for_s, dry_run)
    else:
        names = []
    copies = [_pruned(context, idle.digest, idle.size_bytes) for idle in await images.prune(unused_for_s, dry_run)]
    if context.forwarded:
        return PruneDocument(names=[], copies=copies)
    responses = await forward_to_each(context, context.services.hosts.others(), timeout_s=PRUNE_TIMEOUT_S)
    for response in responses.values.values():
        copies += msgspec.json.decode(response.body, type=PruneDocument).copies
    return PruneDocument(names=names, copies=copies)


async def _prune_names(
    context: RequestContext, images: ImageExchange, keep_last: int, unused_for_s: float, dry_run: bool
) -> list[str]:
    """Remove older tags that no workload needs, and return their names."""
    if context.forwarded:
        return []
    cluster_images = await list_cluster_images(context, images)
    if context.missing:  # an unreachable node may be using them
        return []
    now_s = time.time()
    busy_digests = {
        image.digest
        for image in cluster_images
        for copy in image.copies
        if copy.uses or copy.percent < 100 or copy.last_used_unix_s > now_s - unused_for_s
    }
    digests = {f"{image.name}:{image.tag}": image.digest for image in cluster_images}
    outdated = images.outdated_names(keep_last)
    unused = [name for name in outdated if name in digests and digests[name] not in busy_digests]
    removable = [name for name in unused if not await images.garbage_collector.is_needed(digests[name])]
    if not dry_run:
        for name in removable:
            parsed = parse_image_name(name)
            await images.remove(parsed.name, parsed.tag)
    return removable


def _reference(context: RequestContext, images: ImageExchange) -> tuple[str, str]:
    """Return the name and tag in the path. As for jobs, the caller's own image takes precedence."""
    image = parse_image_name(context.path("reference"))
    caller = context.principal
    if not (caller.operator and image.name.startswith(REGISTRY)):
        own = owned_name(image, caller.name)
        if str(own) in images.sizes_of(caller.name):
            image = own
    return image.name, image.tag


def _pruned(context: RequestContext, digest: str, size_bytes: int) -> PrunedDocument:
    return PrunedDocument(node=context.services.node, digest=digest, size_bytes=size_bytes)


def _document(context: RequestContext, image: Image, visible_jobs: Collection[str] | None = None) -> ImageDocument:
    """Return the document for this node's copy of an image.

    Only the tasks and ranges of `visible_jobs` are listed as users. None lists all.
    """
    node = context.services.node
    users = [user for user in image.users if visible_jobs is None or user.partition(".")[0] in visible_jobs]
    copy = to_document(ImageCopyDocument, image, node=node, uses=len(image.users), used_by=users[:USERS_SHOWN_MAX])
    config = msgspec.to_builtins(image.config.with_health(None))
    extra_config = {"stop_signal": image.stop_signal, "health": msgspec.to_builtins(image.config.health)}
    config |= {name: value for name, value in extra_config.items() if value}
    nodes = [node] if image.percent == 100 else []
    return to_document(ImageDocument, image, nodes=nodes, copies=[copy], config=config)


def _merged(images: list[ImageDocument]) -> list[ImageDocument]:
    """Merge the documents of the same image from several nodes.

    Complete copies take precedence over copies that are still downloading.
    """
    merged: dict[tuple[str, str, str], ImageDocument] = {}
    for image in sorted(images, key=lambda image: (image.name, image.tag, image.digest, not image.nodes)):
        key = (image.name, image.tag, image.digest)
        earlier_image = merged.setdefault(key, image)
        if earlier_image is not image:
            merged[key] = msgspec.structs.replace(
                earlier_image,
                nodes=sorted({*earlier_image.nodes, *image.nodes}),
                copies=sorted([*earlier_image.copies, *image.copies], key=lambda copy: copy.node),
            )
    return list(merged.values())
