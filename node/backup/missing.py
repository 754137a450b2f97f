"""Find the workloads in a backup that need data which the backup does not contain. This module is pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from node.backup.merge import merge, parts_of
from node.ledger.protocol import Content
from node.ledger.row_check import node_number
from scheduler import Scheduler, SchedulerConfig
from scheduler.dependencies import DataKind, Workload, identifiers
from scheduler.needed_images import images_of


class Stranded(NamedTuple):
    """The labels of the workloads that cannot start after a restore, by the data that they lack."""

    uploads: list[str]
    artifacts: list[str]
    """The workloads whose inputs were produced before the backup. Later steps produce theirs again."""
    unnamed_images: list[str]
    """The workloads, including stored versions of services, whose imported image has lost its name."""


class Archive(NamedTuple):
    """An upload, or the artifacts of a task."""

    owner: str
    digest: str


def needed_archives(ledgers: Sequence[Content], unix_s: float) -> set[Archive]:
    """Return the uploads and input artifacts of all unfinished and stored workloads."""
    nodes = _load_parts(ledgers, unix_s)
    needed: set[Archive] = set()
    for node in nodes:
        for workload in node.workloads():
            needed |= _uploads(workload) | _inputs(workload, nodes)
    return needed


def find_stranded(
    ledgers: Sequence[Content], unix_s: float, named_images: Collection[str] | None, saved: Collection[Archive] = ()
) -> Stranded:
    """Return the workloads that lack data.

    `named_images` has the digests that an operator can export by name. If it is None, images are not checked.
    `saved` has the archives that were saved with the backup.
    """
    nodes = _load_parts(ledgers, unix_s)
    stranded = Stranded([], [], [])
    for workload in (each for node in nodes for each in node.workloads()):
        if workload.kind == "job" and workload.spec.service is not None:
            continue  # The service is listed instead of its instances.
        if any(archive not in saved for archive in _uploads(workload)):
            stranded.uploads.append(workload.label)
        if any(archive not in saved for archive in _inputs(workload, nodes)):
            stranded.artifacts.append(workload.label)
        if named_images is not None and any(each not in named_images for each in images_of(workload.spec)):
            stranded.unnamed_images.append(workload.label)
    return Stranded(*(list(dict.fromkeys(labels)) for labels in stranded))


def _uploads(workload: Workload) -> set[Archive]:
    return {Archive(workload.owner, digest) for digest in workload.spec.files.archives}


def _inputs(workload: Workload, nodes: Sequence[Scheduler]) -> set[Archive]:
    archives: set[Archive] = set()
    for source in identifiers(workload, DataKind.INPUT):
        for node in nodes:
            archives.update(Archive(*name.rsplit("/", 1)) for name in node.archives_of_input(source))
    return archives


def _load_parts(ledgers: Sequence[Content], unix_s: float) -> list[Scheduler]:
    return [_load(merge(ledgers, part + 1, 0, "backup"), unix_s) for part in range(len(parts_of(ledgers)))]


def _load(rows: Content, unix_s: float) -> Scheduler:
    machine = Scheduler(SchedulerConfig(), "restored", node_number(rows), 1, 0)
    machine.restore(0.0, unix_s, rows)
    return machine
