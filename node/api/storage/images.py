"""Images: list those of the cluster, store, build, remove, prune, export. Bytes are streamed to and from the receiving
node's store.

An image's name serves everybody, so only administrators give and take names.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Collection

import msgspec
from starlette.responses import Response, StreamingResponse

from node.api.framework import node_documents
from node.api.framework.forward import from_all, to_all
from node.api.framework.parameters import Parameter
from node.api.framework.problems import from_error
from node.api.framework.request import RequestContext
from node.api.framework.routes import BYTES, MISSING, Answer, route
from node.api.schema.documents import ImageCopyDocument, ImageDocument, ImageNameDocument, PrunedDocument, PruneDocument
from node.api.schema.render import shown
from node.base.errors import NotFound
from node.containers.images.build import BuildRequest, read_order
from node.containers.images.reference import is_digest, parse_image_name
from node.containers.images.store import Image
from scheduler.model.formatting import did_you_mean
from scheduler.model.notice import NoticeKind

PATH = "/v1/images"
PRUNE_TIMEOUT_S = 20.0
USERS_SHOWN_MAX = 100
KEEP_LAST_MAX = 10_000
UNUSED_FOR_S_MAX = 10 * 366 * 86_400


@route("GET /v1/images", headers=MISSING)
async def list_images(context: RequestContext) -> list[ImageDocument]:
    """List every image with the nodes that have it. Users are told which of their own tasks use one."""
    return await _everywhere(context)


async def _everywhere(context: RequestContext) -> list[ImageDocument]:
    me, held = context.principal, context.services.jobs.machine.held_tasks()
    mine = (
        None if me.operator else {f"{each.job}.{each.index}.{each.attempt}" for each in held if each.owner == me.name}
    )
    own = [_document(context, image, mine) for image in context.services.images.list()]
    return own if context.forwarded else _merged([*own, *await from_all(context, ImageDocument, get=PATH)])


@route("GET /v1/images/{reference:path}/export", answers=(Answer("application/x-tar"),))
async def export(context: RequestContext) -> Response:
    """Return an image's root file system as a tar."""
    name, tag = _reference(context)
    chunks = await context.services.images.export(name, tag)
    return StreamingResponse(chunks, media_type="application/x-tar")


@route(
    "POST /v1/images/{reference:path}/build",
    answers=(Answer("application/x-ndjson"),),
    takes=BuildRequest,
    admins="build images",
)
async def build(context: RequestContext) -> Response:
    """Build an image. Each step is a line of JSON; the last has the image, or says why there is none."""
    name, tag = _reference(context)
    request = read_order(await context.body())
    return StreamingResponse(_built(context, name, tag, request), media_type="application/x-ndjson")


async def _built(context: RequestContext, name: str, tag: str, request: BuildRequest) -> AsyncIterator[bytes]:
    try:
        async for step in context.services.images.build(name, tag, request):
            if isinstance(step, Image):
                context.tell(NoticeKind.IMAGE_IMPORTED, f"built {name}:{tag} as {step.digest}")
            line: object = {"image": _document(context, step)} if isinstance(step, Image) else {"progress": step}
            yield msgspec.json.encode(line) + b"\n"
    except Exception as error:  # noqa: BLE001 (from_error logs what it can't name; the status line is long gone)
        yield b'{"problem": ' + bytes(from_error(error).body) + b"}\n"


@route("GET /v1/images/{reference:path}", headers=MISSING)
async def show(context: RequestContext) -> list[ImageDocument]:
    """Show one image, by its name or digest. A digest with several names is shown under each."""
    reference, images = context.path("reference"), await _everywhere(context)
    wanted = reference if is_digest(reference) else str(parse_image_name(reference))
    matches = [each for each in images if wanted in (each.digest, f"{each.name}:{each.tag}")]
    if not matches:
        close = did_you_mean(wanted, (f"{each.name}:{each.tag}" for each in images if each.name))
        silent = f" (no response from {', '.join(sorted(context.missing))})" if context.missing else ""
        raise NotFound(f"Image {wanted} not found{silent}{close or '.'}")
    return matches


@route("PUT /v1/images/{reference:path}", status=201, takes=BYTES, admins="import images")
async def put(context: RequestContext) -> ImageDocument:
    """Import an image: the body is an archive, streamed into this node's store."""
    name, tag = _reference(context)
    archive = context.stream(context.services.bounds.image_bytes_max)
    image = await context.services.images.put(name, tag, archive)
    context.tell(NoticeKind.IMAGE_IMPORTED, f"imported {name}:{tag} as {image.digest}")
    return _document(context, image)


@route("DELETE /v1/images/{reference:path}", admins="remove images")
async def remove(context: RequestContext) -> ImageNameDocument:
    """Remove an image: its name everywhere, its content where no task uses it."""
    name, tag = _reference(context)
    await context.services.images.remove(name, tag)
    context.tell(NoticeKind.IMAGE_REMOVED, f"removed {name}:{tag}")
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
async def prune(context: RequestContext) -> PruneDocument:
    """Remove, on every node, what nobody uses and the cluster can do without."""
    unused_for_s = context.integer("unused_for_s")
    keep_last = context.integer("keep_last")
    dry_run = context.flag("dry_run")
    names = await _prune_names(context, keep_last, unused_for_s, dry_run) if keep_last else []
    images = context.services.images
    copies = [_pruned(context, idle.digest, idle.size_bytes) for idle in await images.prune(unused_for_s, dry_run)]
    if context.forwarded:
        return PruneDocument(names=[], copies=copies)
    others, away = node_documents.others(context.services)
    answers, missing = await to_all(context, others, timeout_s=PRUNE_TIMEOUT_S)
    context.missing += [*missing, *away]
    for answer in answers.values():
        copies += msgspec.json.decode(answer.body, type=PruneDocument).copies
    return PruneDocument(names=names, copies=copies)


async def _prune_names(context: RequestContext, keep_last: int, unused_for_s: float, dry_run: bool) -> list[str]:
    """Remove the names of older tags that no node uses, and return them."""
    if context.forwarded:
        return []
    images = await _everywhere(context)
    if context.missing:  # A node that can't be asked may use it.
        return []
    now_s = time.time()
    busy = {
        each.digest
        for each in images
        for copy in each.copies
        if copy.uses or copy.percent < 100 or copy.last_used_unix_s > now_s - unused_for_s
    }
    digests = {f"{each.name}:{each.tag}": each.digest for each in images}
    outdated = context.services.images.outdated_names(keep_last)
    going = [name for name in outdated if name in digests and digests[name] not in busy]
    for name in () if dry_run else going:
        parsed = parse_image_name(name)
        await context.services.images.remove(parsed.name, parsed.tag)
    return going


def _reference(context: RequestContext) -> tuple[str, str]:
    image = parse_image_name(context.path("reference"))
    return image.name, image.tag


def _pruned(context: RequestContext, digest: str, size_bytes: int) -> PrunedDocument:
    return PrunedDocument(node=context.services.node, digest=digest, size_bytes=size_bytes)


def _document(context: RequestContext, image: Image, mine: Collection[str] | None = None) -> ImageDocument:
    """Return an image as this node has it. `mine`: name only these of its users; None: all."""
    node = context.services.node
    users = [each for each in image.users if mine is None or each in mine]
    copy = shown(ImageCopyDocument, image, node=node, uses=len(image.users), used_by=users[:USERS_SHOWN_MAX])
    apart = (("stop_signal", image.stop_signal), ("health", msgspec.to_builtins(image.config.health)))
    return shown(
        ImageDocument,
        image,
        nodes=[node] if image.percent == 100 else [],
        copies=[copy],
        config=msgspec.to_builtins(image.config.with_health(None)) | {name: each for name, each in apart if each},
    )


def _merged(images: list[ImageDocument]) -> list[ImageDocument]:
    """Join what several nodes say about the same images. A node that is still fetching one knows little about it."""
    merged: dict[tuple[str, str, str], ImageDocument] = {}
    for image in sorted(images, key=lambda each: (each.name, each.tag, each.digest, not each.nodes)):
        key = (image.name, image.tag, image.digest)
        known = merged.setdefault(key, image)
        if known is not image:
            merged[key] = msgspec.structs.replace(
                known,
                nodes=sorted({*known.nodes, *image.nodes}),
                copies=sorted([*known.copies, *image.copies], key=lambda copy: copy.node),
            )
    return list(merged.values())
