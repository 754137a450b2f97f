"""Read the cluster's safety setting on a host whose agent is stopped."""

from __future__ import annotations

from pathlib import Path

KEY = "settings/safety/default"


def refuses_risks(objects_file: Path) -> bool:
    """Return whether the node's replica of the settings refuses risky operations.

    Raises HostError if the file cannot be read.
    """
    import msgspec

    from node.store.cache_file import read_records
    from scheduler.model.settings import Safety, SettingEntry

    records = read_records(objects_file) if objects_file.exists() else []
    stored = (record.value for record in records if record.key == KEY and record.value)
    values = (msgspec.msgpack.decode(encoded, type=SettingEntry).value for encoded in stored)
    return any(isinstance(partition, Safety) and partition.refuse_risky for partition in values)
