"""Declared calls keep the bytes that released agents use, and report malformed ones."""

import pytest

from node.base.errors import PeerRefused
from node.containers.allocations.resources.host_grants import SCRIPT_CALL
from node.gateway.sites.calls import FREEZE, FreezeResult
from node.peers.dependents import REENCRYPT_METHOD
from node.peers.method import DECIMAL, Method
from node.version.monitor import CONSENT_METHOD
from tests.node.peers.raw import raw
from tests.node.shell import Wire

NUMBER = Method("echo", DECIMAL, DECIMAL)


@pytest.mark.parametrize(
    ("codec", "value", "data"),
    [
        (CONSENT_METHOD.response, True, b"yes"),
        (CONSENT_METHOD.response, False, b""),
        (SCRIPT_CALL.request, 1001, b"1001"),
        (SCRIPT_CALL.response, "echo é", b"echo \xc3\xa9"),
        (REENCRYPT_METHOD.request, None, b"\xc0"),
        (FREEZE.response, FreezeResult(), b""),
        (FREEZE.response, FreezeResult(lacks_capacity=True), b"no room"),
    ],
)
def test_special_encoding_is_unchanged(codec, value, data):
    assert codec.encode(value) == data
    assert codec.decode(data) == value


async def double(_sender, request):
    return request * 2


async def test_malformed_request_is_refused():
    wire = Wire()
    wire.join("n2").register(NUMBER, double)
    caller = wire.join("n1")
    assert await caller.call("n2", NUMBER, 21, 5) == 42
    with pytest.raises(PeerRefused, match="cannot decode echo"):
        await caller.call("n2", raw("echo"), b"x", 5)


async def test_malformed_response_is_an_error_of_the_peer():
    wire = Wire()
    wire.join("n2").register(raw("echo"), double)
    with pytest.raises(PeerRefused, match="cannot decode its response to echo"):
        await wire.join("n1").call("n2", NUMBER, -1, 5)
