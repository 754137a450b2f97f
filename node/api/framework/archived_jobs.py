"""Serve requests about a single job from the archive, and report the gaps in the job history."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from cluster.history import Segment
from fofoca.transport.agents import HISTORY_HEADER
from node.api.framework import node_documents
from node.api.framework.request import RequestContext
from node.api.framework.services import Services
from scheduler.core.clock import format_time
from scheduler.model.errors import UnknownJob


async def use_archived_job(context: RequestContext, id_: int) -> bool:
    """Replace the request's scheduler with one that has only an archived job, so that the ordinary handlers apply.

    Returns False if the archive has no such job that the caller may see. Raises SegmentUnavailable.
    """
    jobs = context.services.jobs
    finished = await jobs.archive.get(id_) if jobs.archive is not None else None
    if finished is None:
        return False
    if not context.principal.operator and context.principal.name != finished.job.record.owner:
        return False
    context.services = replace(context.services, jobs=jobs.view_of(finished))
    return True


def unknown_job(services: Services, id_: int, reason: str = "") -> UnknownJob:
    """Return the error for a job that was not found. It depends only on the ID, so it reveals no other user's job."""
    archive = services.jobs.archive
    expired = archive.catalogue.expiry_of(id_) if archive is not None else None
    if expired is not None:
        until = format_time(expired.ended_unix_s)
        return UnknownJob(
            f"Job {id_} has expired: the job history no longer has the jobs of home node {expired.home} "
            f"that finished by {until}."
        )
    return UnknownJob(f"Job {id_} not found: {reason}." if reason else f"Job {id_} not found.")


def add_note(context: RequestContext, sentence: str) -> None:
    """Report that a response lacks a part of the job history."""
    context.headers[HISTORY_HEADER] = f"{context.headers.get(HISTORY_HEADER, '')} {sentence}".strip()


def note_expiry(context: RequestContext, since_unix_s: float) -> None:
    """Add a note if a request for the jobs since some time reaches past the retained period."""
    archive = context.services.jobs.archive
    expired = archive.catalogue.latest_expiry if archive is not None else None
    if expired is not None and since_unix_s < expired.ended_unix_s:
        until = format_time(expired.ended_unix_s)
        reason = f"jobs have expired, most recently those of home node {expired.home}"
        add_note(context, f"The history is incomplete until {until}, because {reason}.")


def note_unread_ledgers(context: RequestContext, homes: Iterable[str]) -> None:
    """Report removed hosts whose ledgers could not be read, unless the archive has their jobs or no ledger exists.

    Call this before searching the archive, which may receive the jobs during the search.
    """
    recorded = context.services.recorded
    if recorded is not None:
        unarchived = set(node_documents.archived_homes(context.services)) - recorded.absent
        context.missing += sorted(unarchived.intersection(homes))


def note_unavailable(context: RequestContext, segments: Sequence[Segment]) -> None:
    if segments:
        first = format_time(min(segment.first_ended_unix_s for segment in segments))
        last = format_time(max(segment.last_ended_unix_s for segment in segments))
        add_note(context, f"Archived jobs from {first} to {last} are missing, because no reachable host has a copy.")
