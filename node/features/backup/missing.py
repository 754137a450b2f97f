"""Find the workloads in a backup that need data which the backup does not contain. This module is pure."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from node.features.backup.archive import Archive, WorkloadNeeds
from node.features.backup.merge import merge, parts_of
from node.ledger.protocol import Content
from node.ledger.row_check import node_number
from scheduler import Scheduler, SchedulerConfig
from scheduler.migrations.rows import converted
from scheduler.queries.dependencies import DataKind, Workload, identifiers
from scheduler.queries.needed_images import images_of


class Stranded(NamedTuple):
    """The labels of the workloads that cannot start after a restore, by the data that they lack."""

    uploads: list[str]
    artifacts: list[str]
    """The workloads whose inputs were produced before the backup. Later steps produce theirs again."""
    unnamed_images: list[str]
    """The workloads, including stored versions of services, whose imported image has lost its name."""


def find_needs(ledgers: Sequence[Content], unix_s: float, named_images: Collection[str] | None) -> list[WorkloadNeeds]:
    """Return the unfinished and stored workloads that need data outside the backup.

    `named_images` has the digests of the imported images that have a name. If it is None, images are not checked.
    """
    nodes = _load_parts([converted(rows) for rows in ledgers], unix_s)
    workloads = []
    for node in nodes:
        for workload in node.workloads():
            images = images_of(workload.spec)
            unnamed = [] if named_images is None else [digest for digest in images if digest not in named_images]
            needs = WorkloadNeeds(
                label=workload.label,
                is_instance=workload.kind == "job" and workload.spec.service is not None,
                uploads=sorted(_uploads(workload)),
                artifacts=sorted(_inputs(workload, nodes)),
                has_unnamed_image=bool(unnamed),
                unnamed_images=unnamed,
            )
            if needs.uploads or needs.artifacts or needs.has_unnamed_image:
                workloads.append(needs)
    return workloads


def archives_of(workload: WorkloadNeeds) -> set[Archive]:
    """Return a workload's uploads, its input artifacts and its images without a name."""
    return {*workload.uploads, *workload.artifacts, *map(Archive.of_image, workload.unnamed_images)}


def needed_archives(workloads: Sequence[WorkloadNeeds]) -> set[Archive]:
    return {archive for workload in workloads for archive in archives_of(workload)}


def find_stranded(workloads: Sequence[WorkloadNeeds], saved: Collection[Archive] = ()) -> Stranded:
    """Return the workloads that lack data. `saved` has the archives that were saved with the backup."""
    stranded = Stranded(uploads=[], artifacts=[], unnamed_images=[])
    for workload in workloads:
        if workload.is_instance:
            continue  # The service is listed instead of its instances.
        if any(archive not in saved for archive in workload.uploads):
            stranded.uploads.append(workload.label)
        if any(archive not in saved for archive in workload.artifacts):
            stranded.artifacts.append(workload.label)
        images = [Archive.of_image(digest) for digest in workload.unnamed_images]
        if workload.has_unnamed_image and not (images and all(image in saved for image in images)):
            stranded.unnamed_images.append(workload.label)
    return Stranded(*(list(dict.fromkeys(labels)) for labels in stranded))


def _uploads(workload: Workload) -> set[Archive]:
    return {Archive(workload.owner, digest) for digest in (*workload.spec.files.archives, *workload.checkpoints)}


def _inputs(workload: Workload, nodes: Sequence[Scheduler]) -> set[Archive]:
    archives: set[Archive] = set()
    for source in identifiers(workload, DataKind.INPUT):
        for node in nodes:
            for name in node.archives_of_input(source):
                owner, digest = name.rsplit("/", 1)
                archives.add(Archive(owner, digest))
    return archives


def _load_parts(ledgers: Sequence[Content], unix_s: float) -> list[Scheduler]:
    parts = range(1, len(parts_of(ledgers)) + 1)
    return [_load(merge(ledgers, part, number=0, timeline_id="backup"), unix_s) for part in parts]


def _load(rows: Content, unix_s: float) -> Scheduler:
    machine = Scheduler(SchedulerConfig(), "restored", node_number(rows), 1, 0)
    machine.restore(0.0, unix_s, rows)
    return machine
