"""Convert between the documents of etcd's JSON gateway and the protocol buffers of the same calls over gRPC.

The tables list only the fields that Fofoca uses (etcd.io/docs/v3.4/dev-guide/api_reference_v3). Unlike the gateway, a
decoded response has bytes instead of base64, and integers instead of decimal strings.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

VARINT = 0
BYTES = 2
ENUMS = {"EQUAL": 0, "CREATE": 1, "VALUE": 3}


class Field(NamedTuple):
    name: str
    kind: type | Message
    is_repeated: bool = False


class Message:
    """The fields of a message type, by number."""

    def __init__(self, fields: Mapping[int, Field]) -> None:
        self._by_number: dict[int, Field] = {}
        self._by_name: dict[str, tuple[bytes, type | Message]] = {}
        for number, field in fields.items():
            self.add(number, field)

    def add(self, number: int, field: Field) -> None:
        self._by_number[number] = field
        wire_type = VARINT if field.kind is int else BYTES
        tag = _varint(number << 3 | wire_type)
        self._by_name[field.name] = tag, field.kind

    def encode(self, body: Mapping[str, Any]) -> bytes:
        parts: list[bytes] = []
        for name, values in body.items():
            tag, kind = self._by_name[name]
            repeated = values if isinstance(values, list) else (values,)
            for value in repeated:
                if kind is int:
                    parts += tag, _varint(ENUMS[value] if value in ENUMS else int(value))
                else:
                    content = kind.encode(value) if isinstance(kind, Message) else value
                    parts += tag, _varint(len(content)), content
        return b"".join(parts)

    def decode(self, message: bytes) -> dict[str, Any]:
        """Return the listed fields. etcd omits those with a default value, and uses no tag of more than one byte."""
        body: dict[str, Any] = {}
        offset = 0
        size = len(message)
        while offset < size:
            tag = message[offset]
            value = message[offset + 1]
            shift = 7
            offset += 2
            while value >> shift:  # The top bit of each byte announces another one.
                # The `^ 1` clears the previous byte's top bit, which overlaps this byte's lowest bit.
                value ^= (message[offset] ^ 1) << shift
                offset += 1
                shift += 7
            start = offset
            if tag & 7 == BYTES:  # The low three bits are the wire type. For bytes, the value is their length.
                offset += value
            field = self._by_number.get(tag >> 3)
            if field is None:
                continue
            name, kind, is_repeated = field
            result: Any
            if kind is int:
                result = value
            elif isinstance(kind, Message):
                result = kind.decode(message[start:offset])
            elif kind is str:
                result = message[start:offset].decode()
            else:
                result = message[start:offset]
            if is_repeated:
                body.setdefault(name, []).append(result)
            else:
                body[name] = result
        return body


def _varint(value: int) -> bytes:
    written = bytearray()
    while value > 127:
        written.append(value & 127 | 128)
        value >>= 7
    written.append(value)
    return bytes(written)


class Call(NamedTuple):
    """A gRPC method. `envelope` is the key under which the gateway returns the response of a streaming method."""

    method: str
    request: Message
    response: Message
    envelope: str = ""


_KEY = Field("key", bytes)
_RANGE_END = Field("range_end", bytes)
_LEASE = Field("ID", int)
_RANGE = Message({
    1: _KEY, 2: _RANGE_END, 3: Field("limit", int), 4: Field("revision", int), 8: Field("keys_only", int),
    9: Field("count_only", int), 10: Field("min_mod_revision", int),
})  # fmt: skip
_ROWS = Message({
    1: Field("header", Message({3: Field("revision", int)})),
    2: Field("kvs", Message({1: _KEY, 5: Field("value", bytes)}), is_repeated=True),
    3: Field("more", int),
})  # fmt: skip
_CONDITION = Message({
    1: Field("result", int), 2: Field("target", int), 3: _KEY, 5: Field("create_revision", int),
    7: Field("value", bytes),
})  # fmt: skip
_OPERATION = Message({
    1: Field("requestRange", _RANGE),
    2: Field("requestPut", Message({1: _KEY, 2: Field("value", bytes), 3: Field("lease", int)})),
    3: Field("requestDeleteRange", Message({1: _KEY, 2: _RANGE_END})),
})  # fmt: skip
_TRANSACTION = Message({
    1: Field("compare", _CONDITION), 2: Field("success", _OPERATION), 3: Field("failure", _OPERATION),
})  # fmt: skip
_OPERATION.add(4, Field("requestTxn", _TRANSACTION))
_TERM = Field("header", Message({4: Field("raft_term", int)}))
_RESULTS = Message({
    1: _TERM,
    2: Field("succeeded", int), 3: Field("responses", Message({1: Field("response_range", _ROWS)}), is_repeated=True),
})  # fmt: skip
_GRANTED = Message({1: _TERM, 2: _LEASE, 3: Field("TTL", int)})
_HASH = Message({2: Field("hash", int), 3: Field("compact_revision", int)})
_STATUS = Message({
    1: Field("header", Message({2: Field("member_id", int), 3: Field("revision", int)})),
    2: Field("version", str), 3: Field("dbSize", int), 4: Field("leader", int), 5: Field("raftIndex", int),
    8: Field("errors", str, is_repeated=True), 9: Field("dbSizeInUse", int), 10: Field("isLearner", int),
})  # fmt: skip
_MEMBER = Message({
    1: Field("ID", int), 2: Field("name", str), 3: Field("peerURLs", str, is_repeated=True),
    4: Field("clientURLs", str, is_repeated=True), 5: Field("isLearner", int),
})  # fmt: skip
_MEMBERS = Message({2: Field("members", _MEMBER, is_repeated=True)})

CALLS = {
    "/v3/cluster/member/list": Call("Cluster/MemberList", Message({}), _MEMBERS),
    "/v3/kv/range": Call("KV/Range", _RANGE, _ROWS),
    "/v3/kv/txn": Call("KV/Txn", _TRANSACTION, _RESULTS),
    "/v3/lease/grant": Call("Lease/LeaseGrant", Message({1: Field("TTL", int)}), _GRANTED),
    "/v3/lease/keepalive": Call("Lease/LeaseKeepAlive", Message({1: _LEASE}), _GRANTED, envelope="result"),
    "/v3/lease/revoke": Call("Lease/LeaseRevoke", Message({1: _LEASE}), Message({})),
    "/v3/maintenance/status": Call("Maintenance/Status", Message({}), _STATUS),
    "/v3/maintenance/hashkv": Call("Maintenance/HashKV", Message({1: Field("revision", int)}), _HASH),
}
"""The frequent calls, by the gateway's path, and one that the gateways of etcd 3.4 and 3.5 lack."""
