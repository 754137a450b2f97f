"""Endpoints to list cluster keys by ID and to change them on all nodes. Keys are never sent to a client."""

import ipaddress
import re
from functools import partial

import msgspec
import trio

from node.api.framework.parameters import Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import route
from node.api.framework.services import Services
from node.base.errors import Conflict, InvalidValue, NotPermitted
from node.peers.dependents import Dependents
from node.peers.key_rotation import KeyRotation, KeyTable
from node.security.keys import parse_key
from node.store.maintenance import reencrypt_durably
from node.store.store import Store
from scheduler.model.formatting import abbreviate_list
from scheduler.model.notice import NoticeKind
from scheduler.model.power import PowerRequest, requested
from scheduler.model.risk import Risk, RiskCode

NEW = "new"
KEY_ID = re.compile(r"[0-9a-f]{4}", re.ASCII)
ADMIN_ACTION = "view and change cluster keys"
VALID_BODIES = '{"add": "new"}, {"add": BASE64}, {"use": ID} or {"remove": ID}'
REPLICATION_PAUSES_S = (0.2, 1.0, 2.0)

_decode = msgspec.json.Decoder(dict[str, str]).decode


class NodeKeysDocument(msgspec.Struct, frozen=True):
    """The IDs of the keys on a node. `seals` is the primary key. If the keys are unknown, `why` gives the reason."""

    name: str
    seals: str | None
    ids: tuple[str, ...]
    why: str


class KeysDocument(msgspec.Struct, frozen=True):
    """The cluster keys. `id` is the key that the request changed.

    `lacking` lists the live nodes whose keys differ from the responding node's.
    """

    id: str
    version: int
    nodes: list[NodeKeysDocument]
    lacking: tuple[str, ...]


@route("GET /v1/keys", admins=ADMIN_ACTION)
async def show(context: RequestContext, *, keys: KeyRotation) -> KeysDocument:
    """List the IDs of the keys on each node."""
    return _keys_document(context, await keys.table())


@route(
    "POST /v1/keys",
    Parameter("force", ("no", "yes"), "remove a key that secrets still need"),
    body_type=dict[str, str],
    admins=ADMIN_ACTION,
)
async def change(context: RequestContext, *, keys: KeyRotation, store: Store) -> KeysDocument:
    """Add, use or remove one key on all live nodes."""
    operation, value = _parse_operation(await context.body())
    if operation == "add":
        key = None if value == NEW else _key(context, value)
        context.check_risks(*_split_risks(context, await keys.table()))
        key_id, table = await keys.add(key)
        context.record_event(NoticeKind.KEYS_CHANGED, f"added key {key_id}")
        return _keys_document(context, table, key_id)
    if KEY_ID.fullmatch(value) is None:
        raise InvalidValue(operation, "(not shown)", "Use a key ID of four hex digits, such as 3fa9.")
    if operation == "use":
        context.check_risks(*_split_risks(context, await keys.table()))
    elif keys.is_secondary(value):
        if not context.flag("force"):
            await _require_awake_hosts(context, value)
        risks = await _reencrypt_secrets(context.services, keys, store, value)
        risks += _lockout_risks(context, await keys.table(), value)
        if context.flag("force"):
            risks = []
        context.check_risks(*risks)
    if operation == "use":
        table = await keys.use(value)
        context.record_event(NoticeKind.KEYS_CHANGED, f"key {value} is now the primary key")
    else:
        table = await keys.remove(value)
        context.record_event(NoticeKind.KEYS_CHANGED, f"key {value} was removed")
    return _keys_document(context, table, value)


def _split_risks(context: RequestContext, table: KeyTable) -> list[Risk]:
    """Return the risk of a change on a minority of the hosts. Only a majority is sure to know all earlier changes."""
    records = context.services.hosts.records
    hosts = [name for name in records.names() if name not in records.power.off]
    reached = {row.name for row in _keys_document(context, table).nodes if row.ids}
    missing = [name for name in hosts if name not in reached]
    if not missing or 2 * len(missing) < len(hosts):
        return []
    danger = (
        f"This node reaches no majority of the hosts (missing: {abbreviate_list(missing, 5)}). If those hosts change "
        "their keys too, the cluster splits and secrets become unreadable."
    )
    remedy = "Use another node, wait for the hosts, or remove those that are gone with `fofoca node rm`."
    return [Risk(RiskCode.SPLIT_KEYS, danger, remedy)]


async def _require_awake_hosts(context: RequestContext, key_id: str) -> None:
    """Wake the sleeping hosts and raise Conflict, if there are any. They may have no other key than `key_id`."""
    power = context.services.hosts.records.power
    names = sorted(power.off)
    if not names:
        return
    if cordoned := [name for name in names if power.off[name].is_cordoned and not power.off[name].request]:
        raise Conflict(
            f"Cannot remove key {key_id} yet, because cordoned hosts that are off may need it to rejoin: "
            f"{abbreviate_list(cordoned, 5)}. Wake them with `fofoca node wake`, or remove them with `fofoca node rm`."
        )
    await power.request(
        [name for name in names if power.off[name].request is not PowerRequest.REBOOT],
        partial(requested, request=PowerRequest.WAKE, by=context.principal.name, reason="key rotation"),
    )
    raise Conflict(
        f"Cannot remove key {key_id} yet, because sleeping hosts may need it to rejoin: {abbreviate_list(names, 5)}. "
        "They are being woken. Try again when `fofoca node ls` shows them as alive."
    )


def _lockout_risks(context: RequestContext, table: KeyTable, key_id: str) -> list[Risk]:
    """Return the risk that a host still encrypts with a key. Without that key, no node can send it the new one."""
    services = context.services
    primaries = {row.name: row.seals for row in _keys_document(context, table).nodes}
    hosts = [name for name in services.hosts.records.names() if primaries.get(name) in (None, key_id)]
    if not hosts:
        return []
    danger = f"Without key {key_id}, these hosts may be unable to rejoin the cluster: {abbreviate_list(hosts, 5)}."
    remedy = (
        "Wait until `fofoca key ls` shows the new primary key for them, or copy the key file of a running host to "
        "them afterwards."
    )
    return [Risk(RiskCode.IN_USE, danger, remedy, "--force")]


async def _reencrypt_secrets(services: Services, keys: KeyRotation, store: Store, key_id: str) -> list[Risk]:
    """Encrypt all secrets in the cluster with the primary key, and return the risk of removing `key_id` afterwards."""
    await keys.table()  # Every reachable node now has the same primary key.
    reachable, unreachable, _ = services.homes.others()
    dependents = Dependents(services.peers, lambda: reachable)
    findings = await dependents.reencrypt()
    for pause_s in REPLICATION_PAUSES_S:
        if findings.merged():  # Other nodes report a service until its controller's change has reached them.
            await trio.sleep(pause_s)
            findings = await dependents.reencrypt()
    remaining = findings.merged()
    remaining += [f"the stored {kind}" for kind in await _reencrypt_objects(store)]
    unconfirmed = sorted({*unreachable, *findings.silent})
    if unconfirmed:
        remaining.append(f"any jobs with secrets that were submitted through {abbreviate_list(unconfirmed, 5)}")
    if not remaining:
        return []
    danger = f"Without key {key_id}, these may become unreadable: {abbreviate_list(remaining, 10)}."
    remedy = "Wait until all nodes are running this release and `fofoca cluster` reports no problem. Then try again."
    return [Risk(RiskCode.IN_USE, danger, remedy, "--force")]


async def _reencrypt_objects(store: Store) -> list[str]:
    """Return the kinds that are not durable under the primary key. This retries, as etcd may be changing leaders."""
    kinds = await reencrypt_durably(store)
    for pause_s in REPLICATION_PAUSES_S:
        if kinds:
            await trio.sleep(pause_s)
            kinds = await reencrypt_durably(store)
    return kinds


def _parse_operation(body: bytes) -> tuple[str, str]:
    """Parse the body into (operation, value). Errors never include the body, because it may contain a key."""
    try:
        operations = list(_decode(body).items())
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        operations = []
    if len(operations) == 1:
        operation, value = operations[0]
        if operation in ("add", "use", "remove"):
            return operation, value
    raise InvalidValue("body", "(not shown)", f"Use {VALID_BODIES}.")


def _key(context: RequestContext, text: str) -> bytes:
    client = context.request.client
    if client is not None and client.host and not _is_loopback(client.host):
        raise NotPermitted(
            "A key can be sent only over the local socket or loopback. "
            'From another host, run `fofoca key add --new` or send {"add": "new"}.'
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
    # A failover agent responds with the keys of the host that runs it.
    hosts = [row for row in table.nodes if not context.services.hosts.status(row.node).is_taken_over]
    rows = []
    for row in hosts:
        primary_id = row.ids[0] if row.ids else None
        rows.append(NodeKeysDocument(row.node, primary_id, row.ids, row.why))
    listed_hosts = {row.node for row in hosts}
    for name, host in context.services.hosts.statuses().items():
        if name not in listed_hosts and not host.is_removed:
            rows.append(NodeKeysDocument(name, None, (), f"not contacted (state: {host.state})"))
    return KeysDocument(key_id, table.version, sorted(rows, key=lambda row: row.name), table.lacking)
