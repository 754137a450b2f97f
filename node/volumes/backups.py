"""What the routes for volumes and hosts need to know about backups."""

from typing import NoReturn

from cluster.volume_backups import BackupState
from node.base.errors import NotFound
from node.volumes.registry import UserVolume
from node.volumes.transfer import Transfer


class Backups:
    """The backups of an agent without that feature. node/features/backup/ supplies a subclass.

    A volume's `key` is OWNER/NAME.
    """

    def state(self, key: str) -> BackupState:
        return BackupState.NONE

    def latest_unix_s(self, key: str) -> float | None:
        return None

    def stored_only_on(self, host: str) -> list[str]:
        """Return the keys of the volumes that would lose all their backups with this host."""
        return []

    def require(self, key: str) -> None:
        """Raise NotFound unless the volume has a backup policy."""
        _refuse()

    async def start_backup(self, entry: UserVolume) -> Transfer:
        _refuse()

    def start_verification(self, entry: UserVolume) -> Transfer:
        _refuse()

    def start_restore(self, owner: str, name: str, backup: str, to: str = "", *, is_partial: bool = False) -> Transfer:
        _refuse()


def _refuse() -> NoReturn:
    raise NotFound("This agent was built without backups. Send the request to a different node.")
