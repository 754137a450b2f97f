"""Endpoints to list cluster keys by ID and to change them on all nodes. Keys are never sent to a client."""

from __future__ import annotations

import ipaddress
import re
from typing import TYPE_CHECKING

import msgspec

from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.schema.documents import KeysDocument, NodeKeysDocument
from node.base.errors import InvalidValue, NotFound, NotPermitted
from node.base.security.keys import parse_key
from node.peers.key_rotation import KeyTable
from scheduler.model.notice import NoticeKind

if TYPE_CHECKING:
    from node.peers.key_rotation import KeyRotation

NEW = "new"
KEY_ID = re.compile(r"[0-9a-f]{4}", re.ASCII)
ADMIN_ACTION = "view and change cluster keys"
VALID_BODIES = '{"add": "new"}, {"add": BASE64}, {"use": ID} or {"remove": ID}'

_decode = msgspec.json.Decoder(dict[str, str]).decode


@route("GET /v1/keys", admins=ADMIN_ACTION)
async def show(context: RequestContext) -> KeysDocument:
    """List the IDs of the keys on each node."""
    return _keys_document(context, await _keys(context).table())


@route("POST /v1/keys", body_type=dict[str, str], admins=ADMIN_ACTION)
async def change(context: RequestContext) -> KeysDocument:
    """Add, use or remove one key on all live nodes."""
    keys = _keys(context)
    operation, value = _parse_operation(await context.body())
    if operation == "add":
        key_id, table = await keys.add(None if value == NEW else _key(context, value))
        context.record_event(NoticeKind.KEYS_CHANGED, f"added key {key_id}")
        return _keys_document(context, table, key_id)
    if KEY_ID.fullmatch(value) is None:
        raise InvalidValue(operation, "(not shown)", "Use a key ID of four hex digits, such as 3fa9.")
    table = await (keys.use if operation == "use" else keys.remove)(value)
    context.record_event(
        NoticeKind.KEYS_CHANGED, f"key {value} {'is now the primary key' if operation == 'use' else 'was removed'}"
    )
    return _keys_document(context, table, value)


def _keys(context: RequestContext) -> KeyRotation:
    if context.services.keys is None:
        raise NotFound("This node has no cluster key (cluster.key_file), so there are no keys to manage.")
    return context.services.keys


def _parse_operation(body: bytes) -> tuple[str, str]:
    """Parse the body into (operation, value). Errors never include the body, because it may contain a key."""
    try:
        operations = list(_decode(body).items())
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        operations = []
    if len(operations) != 1 or operations[0][0] not in ("add", "use", "remove"):
        raise InvalidValue("body", "(not shown)", f"Use {VALID_BODIES}.")
    return operations[0]


def _key(context: RequestContext, text: str) -> bytes:
    client = context.request.client
    if client is not None and client.host and not _is_loopback(client.host):
        raise NotPermitted(
            "A key can be sent only over the local socket or loopback. "
            'From another host, run `fofoca keys add --new` or send {"add": "new"}.'
        )
    try:
        return parse_key(text)
    except ValueError:
        raise InvalidValue("add", "(not shown)", f'Use "{NEW}" or 32 random bytes in base64.') from None


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _keys_document(context: RequestContext, table: KeyTable, key_id: str = "") -> KeysDocument:
    rows = [NodeKeysDocument(row.node, row.ids[0] if row.ids else None, row.ids, row.why) for row in table.nodes]
    named = {row.node for row in table.nodes}
    for member in context.services.members():
        name, state = str(member["name"]), str(member["state"])
        if name not in named and state != "left":
            rows.append(NodeKeysDocument(name, None, (), f"not contacted (state: {state})"))
    return KeysDocument(key_id, table.version, sorted(rows, key=lambda row: row.name), table.lacking)
