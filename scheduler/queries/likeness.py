"""Recognize waiting jobs whose rows differ only in who runs what. A long queue has few likenesses."""

import msgspec
from msgspec.structs import replace

from scheduler.home.jobs import Job
from scheduler.model.spec.placement import Placement

LIKENESS_BYTES_MAX = 2_000
_ANYWHERE = Placement()
_encode = msgspec.msgpack.Encoder().encode


def likeness(job: Job) -> bytes | None:
    """Return the encoded record without the ID, name, owner, submission, command, environment and paths.

    Return None if the rest of the job's row can depend on those values, or is too large to share.
    """
    record = job.record
    spec = record.spec
    queueing = spec.queueing
    if job.tasks or spec.rows is not None:
        return None
    if record.owner_holds or record.operator_holds:  # The reason has the job's ID.
        return None
    if queueing.begin_unix_s or record.unblocked_unix_s:  # These times count only if they follow the submission.
        return None
    if queueing.partitions or spec.files.volumes or spec.placement != _ANYWHERE:  # The suitable nodes can differ.
        return None
    script = spec.script and (spec.script.tasks, spec.script.has_text, spec.script.components)
    spec = replace(spec, name="", argv=(), env=(), user=spec.user is None, arguments=(), script=script)
    encoded = _encode(replace(record, id=0, owner="", spec=spec, submitted_unix_s=0.0, key=""))
    return encoded if len(encoded) <= LIKENESS_BYTES_MAX else None
