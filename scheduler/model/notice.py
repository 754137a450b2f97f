"""Notices: the user-visible events about jobs, services and nodes.

The state machine returns notices in its `Outcome`. They are purely informational, so losing one does not affect
scheduling. The text of a notice is a phrase that starts with the event itself. For the state machine's *input* events,
see events.py.
"""

import enum

import msgspec

from scheduler.model.condition import shorten_text
from scheduler.model.ranges import Ranges


class NoticeKind(enum.StrEnum):
    """The type of a notice, as `SUBJECT.EVENT`."""

    JOB_SUBMITTED = "job.submitted"
    JOB_CANCELLED = "job.cancelled"
    JOB_HELD = "job.held"
    JOB_RELEASED = "job.released"
    JOB_REQUEUED = "job.requeued"
    JOB_CHANGED = "job.changed"  # Its limits changed.
    JOB_AVOIDS_NODE = "job.avoids"  # Its tasks fail on one node and succeed on others.
    TASK_PLACED = "task.placed"  # A node admitted the task.
    TASK_STARTED = "task.started"
    TASK_HEALTHY = "task.healthy"
    TASK_UNHEALTHY = "task.unhealthy"
    TASK_FROZEN = "task.frozen"
    TASK_THAWED = "task.thawed"
    TASK_SQUEEZED = "task.squeezed"  # Throttled to relieve its node.
    TASK_EASED = "task.eased"  # No longer throttled.
    TASK_PROCESS_LIMIT = "task.process-limit"  # It could not start a process or thread.
    TASK_OOM = "task.out-of-memory"  # The kernel killed one of its processes.
    TASK_NO_CHECKPOINT = "task.no-checkpoint"  # Its artifacts were no complete save.
    TASK_DEVICE_ERROR = "task.device-error"  # Its GPU reported an error.
    TASK_GPU_IDLE = "task.gpu-idle"
    TASK_RESTARTED = "task.restarted"  # Exited, and will be retried.
    TASK_MOVED = "task.moved"  # Evicted, and will be retried.
    TASK_LOST = "task.lost"  # Its node failed, and it will be retried.
    TASK_ENDED = "task.ended"
    TASK_ORPHANED = "task.orphaned"  # Its home lost the job's record.
    TASK_CLAIMED = "task.claimed"  # Its home recovered the job's record.
    NODE_JOINED = "node.joined"
    NODE_DOWN = "node.down"  # The agent is down, but the host responds.
    NODE_LOST = "node.lost"
    NODE_LEFT = "node.left"
    NODE_BACK = "node.back"
    NODE_CORDONED = "node.cordoned"
    NODE_UNCORDONED = "node.uncordoned"
    NODE_DRAINING = "node.draining"
    NODE_DRAINED = "node.drained"  # Its last task has left.
    POWER_CHANGED = "power.changed"  # The host is switched off or on.
    POWER_FAILED = "power.failed"
    NODE_UNFIT = "node.unfit"  # A fault prevents the node from working.
    NODE_FIT = "node.fit"
    DEVICE_WITHDRAWN = "device.withdrawn"
    DEVICE_RETURNED = "device.returned"
    DEVICE_ERROR = "device.error"  # A GPU without a task reported an error.
    ETCD_CHANGED = "etcd.changed"  # A member of the managed etcd was added, removed or moved.
    ETCD_BROKEN = "etcd.broken"  # A member cannot run, or etcd is nearly full.
    SERVICE_CHANGED = "service.changed"  # A new version or instance count was requested.
    SERVICE_STEP = "service.step"  # A rollout made progress.
    SERVICE_HEALTHY = "service.healthy"  # All instances of a version are healthy.
    SERVICE_FAILED = "service.failed"  # The rollout of a version failed.
    SERVICE_REMOVED = "service.removed"
    SCHEDULE_CHANGED = "schedule.changed"
    SCHEDULE_SKIPPED = "schedule.skipped"  # A scheduled run was skipped.
    SCHEDULE_MISSED = "schedule.missed"  # No node could start runs when they were due.
    SCHEDULE_REMOVED = "schedule.removed"
    VOLUME_RENAMED = "volume.renamed"  # Moved aside, as another volume has its name.
    VOLUME_MISSING = "volume.missing"  # its directory is absent from its node
    VOLUME_UNAVAILABLE = "volume.unavailable"  # A node cannot provide a host volume.
    VOLUME_UNSHARED = "volume.unshared"  # A node's `homes` differs from that of other nodes.
    VOLUME_AVAILABLE = "volume.available"
    BACKUP_DAMAGED = "backup.damaged"  # A verification found damage, which it may have repaired.
    SETTING_CHANGED = "setting.changed"
    SETTING_REMOVED = "setting.removed"
    RULE_FAILED = "rule.failed"  # The operator's submission rule raised an error or was too slow.
    KEYS_CHANGED = "keys.changed"
    EVENTS_LOST = "events.lost"  # A node's event file was corrupt.
    TOKEN_USED = "token.used"  # noqa: S105 (not a password) First use on a node.
    TOKEN_REVOKED = "token.revoked"  # noqa: S105
    REGISTRY_CHANGED = "registry.changed"
    REGISTRY_REMOVED = "registry.removed"
    IMAGE_IMPORTED = "image.imported"
    IMAGE_REMOVED = "image.removed"


class Notice(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """One user-visible event."""

    kind: str
    """A `NoticeKind`, or an unknown kind from a newer release."""
    text: str
    node: str = ""
    job: int = 0
    tasks: Ranges = ()
    """The indices of the affected tasks."""
    attempt: int = 0
    exit_code: int | None = None
    state: str = ""
    """The job's final state, if the job finished with this event."""
    owner: str = ""
    service: str = ""
    by: str = ""
    """The user who caused the event."""
    key: str = ""
    """A deduplication key for events that several nodes observe."""
    unix_s: float = 0.0
    """The time of the event, or 0 for the time at which it reaches the event log."""


def format_notice_text(event: str, reason: str = "") -> str:
    """Return the text of a notice as "event: reason", truncated to the maximum length."""
    return shorten_text(f"{event}: {reason}" if reason else event)
