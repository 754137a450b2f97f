"""Convert the objects in which earlier releases described volume backups."""

from msgspec.structs import replace

from cluster.volume_backups import BackupStatus
from scheduler.model.reasons import MOVE_FAILED_CODE


def upgrade_status(status: BackupStatus) -> BackupStatus:
    """Releases up to 0.7 stored no `error_code`."""
    if status.error_code or not status.error.startswith("cannot move the repository"):
        return status
    return replace(status, error_code=MOVE_FAILED_CODE)
