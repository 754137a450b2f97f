"""Store on the host why this node has stopped or frozen containers, until the ledger has those reasons."""

from pathlib import Path

import msgspec

from node.base import logs
from node.ledger.protocol import Content, Ledger
from scheduler.core.commit_order import recover_interventions
from scheduler.core.records import ALLOCATIONS
from scheduler.model.actions import DropIntervention, Intervention, SaveIntervention
from scheduler.model.encoding import Encoder

log = logs.get("effects")


class InterventionFile:
    """The interventions that have overtaken a stalled commit. The file exists only while there are any.

    Writes are not synced, and their failures are only logged, because the disk may be the cause of the stall.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._interventions: dict[Intervention, None] = {}

    def save(self, action: SaveIntervention) -> None:
        self._interventions[action.intervention] = None
        self._write()

    def drop(self, action: DropIntervention) -> None:
        self._interventions.pop(action.intervention, None)
        self._write()

    async def recover(self, rows: Content, ledger: Ledger, encoder: Encoder) -> Content:
        """Move the previous agent's interventions to the ledger, and return the updated rows."""
        try:
            interventions = msgspec.json.decode(self._path.read_bytes(), type=list[Intervention])
        except FileNotFoundError:
            return rows
        except (OSError, msgspec.DecodeError) as error:
            log.warning("cannot read why containers were stopped or frozen", path=str(self._path), why=str(error))
            interventions = []
        changes = recover_interventions(rows, interventions, encoder)
        if changes:
            await ledger.commit(changes)
        self._write()
        updated = {change.key: change.value for change in changes}
        return {**rows, ALLOCATIONS: {**rows.get(ALLOCATIONS, {}), **updated}}

    def _write(self) -> None:
        try:
            if self._interventions:
                partial_path = self._path.with_suffix(".part")
                partial_path.write_bytes(msgspec.json.encode(list(self._interventions)))
                partial_path.replace(self._path)
            else:
                self._path.unlink(missing_ok=True)
        except OSError as error:
            log.warning("cannot store why containers were stopped or frozen", path=str(self._path), why=str(error))
