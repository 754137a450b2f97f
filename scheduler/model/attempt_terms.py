"""The partition in which an attempt runs, and the parts of its spec that follow from that partition."""

import msgspec
from msgspec.structs import replace

from scheduler.model.job import FormerTerms, JobRecord, JobSpec, terms_at
from scheduler.model.resources import Resources


class ElementTerms(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The fields of a spec that can differ between the partitions of one array."""

    request: Resources
    limit: Resources
    time_limit_s: float | None
    sandbox: bool


class AttemptTerms(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The terms that an attempt got when it was placed."""

    partition: str
    element: ElementTerms | None = None
    """Set in an array with several partitions or sizes, and for a task whose memory was raised. Other attempts have
    their job's values.
    """

    @classmethod
    def of(cls, spec: JobSpec, *, has_own_size: bool = False) -> AttemptTerms | None:
        """Return the terms of an attempt that starts with `spec`, or None if it has no partition or size of its own."""
        queueing = spec.queueing
        if not has_own_size and (spec.array is None or not queueing.partitions):
            return cls(queueing.partition) if queueing.partition else None
        return cls(queueing.partition, ElementTerms(spec.request, spec.limit, spec.time_limit_s, spec.security.sandbox))


def differing_terms(record: JobRecord, own: AttemptTerms | None, started_unix_s: float) -> FormerTerms | None:
    """Return the payer and the request of an attempt, or None if they are the job's current ones."""
    former = terms_at(record.former_terms, started_unix_s)
    if own is None:
        return former
    queueing = record.spec.queueing
    request = (own.element or former or record.spec).request
    if former is not None:
        return replace(former, partition=own.partition, request=request)
    if own.partition == queueing.partition and request == record.spec.request:
        return None
    return FormerTerms(
        until_unix_s=0.0,
        attempts=0,
        request=request,
        account=queueing.account,
        partition=own.partition,
        qos=queueing.qos,
    )
