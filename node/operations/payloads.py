"""Store the encrypted steps of operations.

etcd limits the size of a write, and an operation's record is rewritten after each step. The record therefore holds only
the beginning of a large payload, and the other parts are separate objects.
"""

import msgspec
from msgspec.structs import replace

from cluster.operations import Operation
from node.base.errors import TooLarge
from node.operations.program import FAILED, problem
from node.security.secret_box import SecretBox
from node.store.store import Store
from node.store.tables import Kind, Table

PART_BYTES = 256 << 10
OWNER_BYTES_MAX = 32 << 20
ORPHAN_S = 600.0
"""How long a part is retained without its operation, which is stored last."""


class Part(msgspec.Struct, frozen=True):
    """A later part of a payload."""

    operation: str
    owner: str
    unix_s: float
    content: bytes


PARTS = Kind("operation-parts", Part, encrypted={"content": lambda part: part.operation}, is_backed_up=False)


class Payloads:
    def __init__(self, store: Store, box: SecretBox) -> None:
        self._table = Table(store, PARTS, box)
        self._box = box

    async def write(self, operation: Operation, payload: bytes) -> Operation:
        """Store the later parts of a payload, and return the operation with the first. Raises TooLarge."""
        stored_bytes = sum(len(part.content) for part in self._table.entries() if part.owner == operation.owner)
        if len(payload) > PART_BYTES and stored_bytes + len(payload) > OWNER_BYTES_MAX:
            raise TooLarge(
                f"The unfinished operations of {operation.owner} would exceed {OWNER_BYTES_MAX >> 20} MiB after "
                "compression. Deploy fewer services at a time."
            )
        contents = [payload[offset : offset + PART_BYTES] for offset in range(0, len(payload), PART_BYTES)]
        contents = [self._box.encrypt(content, operation.id) for content in contents]
        for number, content in enumerate(contents[1:]):
            await self._store(number, Part(operation.id, operation.owner, operation.created_unix_s, content))
        return replace(operation, payload=contents[0], later_parts=len(contents) - 1)

    async def _store(self, number: int, part: Part) -> None:
        await self._table.update(f"{part.operation}/{number}", lambda _stored: part)

    def read(self, operation: Operation) -> bytes:
        """Return the payload of an unfinished operation. Raises ApiProblem if it is incomplete or unreadable."""
        payload = bytearray(self._decrypt(operation.payload, operation.id))
        for number in range(operation.later_parts):
            part = self._table.get(f"{operation.id}/{number}")
            if part is None:
                raise problem("The operation's node failed before it replicated the steps. Repeat the command.", FAILED)
            payload += self._decrypt(part.content, operation.id)
        return bytes(payload)

    def _decrypt(self, content: bytes, id_: str) -> bytes:
        plaintext = self._box.decrypt(content, id_)
        if plaintext is None:
            raise problem("The cluster key that encrypted the operation was removed. Repeat the command.", FAILED)
        return plaintext

    def prune(self, operations: Table[Operation], unix_s: float) -> None:
        """Delete the parts of finished and refused operations."""
        for name, part in self._table.items():
            operation = operations.get(part.operation)
            is_obsolete = unix_s - part.unix_s > ORPHAN_S if operation is None else operation.is_finished
            if is_obsolete:
                self._table.offer_soon(name, None)
