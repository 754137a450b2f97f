"""Build the files of cluster backups."""

from node.features.backup.archive import ClusterBackup, Recipient, Writer


def encrypt(backup: ClusterBackup, recipient: Recipient) -> bytes:
    """Return the content of a backup file without segments."""
    writer = Writer(recipient)
    return writer.start(backup) + writer.finish()
