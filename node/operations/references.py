"""Determine the uploads and images that the remaining steps of an operation will need. This module is pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from cluster.operations import Operation
from node.operations.program import Step
from node.store.kinds import Reference
from scheduler.dependencies import DataKind


def references_of(operation: Operation, steps: Iterable[Step]) -> Iterator[Reference]:
    """Yield the data in the field `body` of the steps, which holds a definition that is not submitted yet.

    An image that is given by name is resolved only when its step runs, and its name protects it until then.
    """
    label = f"operation {operation.id}"
    for step in steps:
        body = getattr(step, "body", {})
        owner = step.owner or operation.owner
        files = body.get("files") or {}
        digests = list(files.get("uploads") or ())
        digests += [content["digest"] for content in files.get("contents") or ()]
        for digest in digests:
            yield Reference(DataKind.UPLOAD, f"{owner}/{digest}", label)
        for source in files.get("inputs") or ():
            yield Reference(DataKind.INPUT, f"{owner}/{source['job']}", label)
        for image in (body.get("image") or "").split(";"):
            digest = image.rpartition("@")[2]
            if digest.startswith("sha256:"):
                yield Reference(DataKind.IMAGE, digest, label)
