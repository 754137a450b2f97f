"""The events that users see: what happened to jobs, services and nodes.

A machine tells them with its outcome; they decide nothing, and losing one costs nothing but knowledge. What goes *into*
a machine is in events.py. Texts are whole phrases that begin with what happened.
"""

from __future__ import annotations

import enum

import msgspec

from scheduler.model.condition import shorten_text
from scheduler.model.ranges import Ranges


class NoticeKind(enum.StrEnum):
    """What a notice is about, and what happened to it."""

    JOB_SUBMITTED = "job.submitted"
    JOB_CANCELLED = "job.cancelled"
    JOB_HELD = "job.held"
    JOB_RELEASED = "job.released"
    JOB_REQUEUED = "job.requeued"
    JOB_CHANGED = "job.changed"  # its limits
    TASK_PLACED = "task.placed"  # a node took it
    TASK_STARTED = "task.started"
    TASK_HEALTHY = "task.healthy"
    TASK_UNHEALTHY = "task.unhealthy"
    TASK_FROZEN = "task.frozen"
    TASK_THAWED = "task.thawed"
    TASK_SQUEEZED = "task.squeezed"  # its node is short of something that it takes too much of
    TASK_EASED = "task.eased"  # no longer
    TASK_RESTARTED = "task.restarted"  # it ended, and another attempt follows
    TASK_MOVED = "task.moved"  # it has to leave its node, and another attempt follows
    TASK_LOST = "task.lost"  # its node is gone, and another attempt follows
    TASK_ENDED = "task.ended"
    TASK_ORPHANED = "task.orphaned"  # its home began anew without knowing it
    TASK_CLAIMED = "task.claimed"  # its home knows it again
    NODE_JOINED = "node.joined"
    NODE_DOWN = "node.down"  # its agent is gone, its host answers
    NODE_LOST = "node.lost"
    NODE_LEFT = "node.left"
    NODE_BACK = "node.back"
    NODE_CORDONED = "node.cordoned"
    NODE_UNCORDONED = "node.uncordoned"
    NODE_DRAINED = "node.drained"
    NODE_UNFIT = "node.unfit"  # something keeps it from its work
    NODE_FIT = "node.fit"
    SERVICE_CHANGED = "service.changed"  # a user wants another version, or more or fewer instances
    SERVICE_STEP = "service.step"  # of a rollout
    SERVICE_HEALTHY = "service.healthy"  # a version runs with all its instances
    SERVICE_FAILED = "service.failed"  # a version is given up
    SERVICE_REMOVED = "service.removed"
    SCHEDULE_CHANGED = "schedule.changed"
    SCHEDULE_SKIPPED = "schedule.skipped"  # a moment without a run
    SCHEDULE_MISSED = "schedule.missed"  # moments at which no node could start runs
    SCHEDULE_REMOVED = "schedule.removed"
    VOLUME_RENAMED = "volume.renamed"  # it is set aside: its name means another one now
    VOLUME_MISSING = "volume.missing"  # its directory is absent from its node
    SETTING_CHANGED = "setting.changed"
    SETTING_REMOVED = "setting.removed"
    KEYS_CHANGED = "keys.changed"
    EVENTS_LOST = "events.lost"  # a node's earlier ones: their file was damaged
    TOKEN_USED = "token.used"  # noqa: S105 (no password) for the first time at a node
    TOKEN_REVOKED = "token.revoked"  # noqa: S105
    REGISTRY_CHANGED = "registry.changed"
    REGISTRY_REMOVED = "registry.removed"
    IMAGE_IMPORTED = "image.imported"
    IMAGE_REMOVED = "image.removed"


class Notice(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """One thing that happened. `tasks`: the indices of a job's tasks that it happened to.

    `kind` is a NoticeKind, or what a later version has besides. `state`: the job's, where the job has ended with it.
    `by`: the user who wanted it. `key`: where several nodes see the same thing, what tells that it is the same.
    """

    kind: str
    text: str
    node: str = ""
    job: int = 0
    tasks: Ranges = ()
    attempt: int = 0
    exit_code: int | None = None
    state: str = ""
    owner: str = ""
    service: str = ""
    by: str = ""
    key: str = ""


def format_notice_text(event: str, reason: str = "") -> str:
    """Return what happened and why as a notice's text, within its bound."""
    return shorten_text(f"{event}: {reason}" if reason else event)
