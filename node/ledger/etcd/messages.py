"""Convert between the documents of etcd's JSON gateway and the protocol buffers of the same calls over gRPC.

The tables list only the fields that Fofoca uses (etcd.io/docs/v3.4/dev-guide/api_reference_v3). Unlike the gateway, a
decoded response has bytes instead of base64, and integers instead of decimal strings.
"""

from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple

lazy from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

ENUMS = {"EQUAL": 0, "CREATE": 1, "VALUE": 3}
_SCALARS = {int: "TYPE_UINT64", bytes: "TYPE_BYTES", str: "TYPE_STRING"}
_MESSAGES: list[Message] = []


class Field(NamedTuple):
    name: str
    kind: type | Message
    is_repeated: bool = False


class Message:
    """The fields of a message type, by number."""

    def __init__(self, fields: dict[int, Field]) -> None:
        self.fields = fields
        self.name = f"Message{len(_MESSAGES)}"
        _MESSAGES.append(self)

    def encode(self, body: Mapping[str, Any]) -> bytes:
        encoded: bytes = _classes()[self.name](**_as_arguments(body)).SerializeToString()
        return encoded

    def decode(self, message: bytes) -> dict[str, Any]:
        """Return the listed fields. etcd omits those with a default value."""
        return _as_document(_classes()[self.name].FromString(message))


@cache
def _classes() -> dict[str, Any]:
    """Build the classes at the first call, so that an agent without etcd does not load the library."""
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto")
    for message in _MESSAGES:
        fields = file.message_type.add(name=message.name).field
        for number, (name, kind, is_repeated) in message.fields.items():
            typed = {"type_name": kind.name} if isinstance(kind, Message) else {"type": _SCALARS[kind]}
            fields.add(name=name, number=number, label="LABEL_REPEATED" if is_repeated else "LABEL_OPTIONAL", **typed)
    return message_factory.GetMessages([file], descriptor_pool.DescriptorPool())


def _as_arguments(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: _as_arguments(child) for name, child in value.items()}
    if isinstance(value, list):
        return list(map(_as_arguments, value))
    return value if isinstance(value, bytes) else int(ENUMS.get(value, value))


def _as_document(message: Any) -> dict[str, Any]:
    """Convert a message. The library's own converter writes base64 and decimal strings."""
    body = {}
    for field, value in message.ListFields():
        convert = _as_document if field.message_type else lambda scalar: scalar
        body[field.name] = list(map(convert, value)) if field.is_repeated else convert(value)
    return body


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
    1: Field("compare", _CONDITION, is_repeated=True), 2: Field("success", _OPERATION, is_repeated=True),
    3: Field("failure", _OPERATION, is_repeated=True),
})  # fmt: skip
_OPERATION.fields[4] = Field("requestTxn", _TRANSACTION)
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
