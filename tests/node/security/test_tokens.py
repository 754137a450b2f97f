"""Tests that only correctly signed tokens are accepted."""

import base64

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.base.errors import BadToken, ExpiredToken, ForgedToken, InvalidValue, MalformedToken
from node.security.tokens import Role, Tokens, id_of, mac_of

KEY = bytes(range(32))
NOW = 1_800_000_000.0
tokens = Tokens(KEY)


@pytest.mark.parametrize("role", list(Role))
def test_token_carries_user_and_role(role):
    text = tokens.create("ana", role, NOW, lifetime_s=100)
    claims = tokens.read(text, NOW)
    assert (claims.name, claims.role) == ("ana", role)
    assert text.startswith("fof1.")
    assert text.isascii()
    assert not set(text) & set("+/= \n")


def test_token_expires_after_its_lifetime():
    text = tokens.create("ana", "user", NOW, lifetime_s=100)
    assert tokens.read(text, NOW + 99.9)
    with pytest.raises(ExpiredToken, match="expired"):
        tokens.read(text, NOW + 100)


def test_future_token_is_rejected_beyond_clock_skew_tolerance():
    text = tokens.create("ana", "user", NOW)
    assert tokens.read(text, NOW - 200)
    with pytest.raises(ExpiredToken, match="clock"):
        tokens.read(text, NOW - 1000)


def test_token_of_another_cluster_is_rejected_as_forged():
    with pytest.raises(ForgedToken):
        tokens.read(Tokens(bytes(32)).create("ana", "admin", NOW), NOW)


def test_modified_token_is_rejected():
    text = tokens.create("ana", "user", NOW)
    _, payload, mac = text.split(".")
    claims = msgspec.msgpack.decode(base64.urlsafe_b64decode(payload + "=="))
    claims[1] = "admin"
    escalated = base64.urlsafe_b64encode(msgspec.msgpack.encode(claims)).rstrip(b"=").decode()
    for forged in (f"fof1.{escalated}.{mac}", f"fof1.{payload}.", f"fof1..{mac}", f"fof1.{payload}.{mac[:-4]}"):
        with pytest.raises(ForgedToken):
            tokens.read(forged, NOW)


def test_signed_token_with_invalid_claims_is_rejected():
    for claims in (["ana", "emperor", 0, 2**40], ["ana", "user", 0], {"name": "ana"}, 3):
        payload = msgspec.msgpack.encode(claims)
        text = ".".join(
            [
                "fof1",
                *(
                    base64.urlsafe_b64encode(part).rstrip(b"=").decode()
                    for part in (payload, mac_of(tokens._keys[0], payload))
                ),
            ]
        )
        with pytest.raises(MalformedToken):
            tokens.read(text, NOW)


@pytest.mark.parametrize(
    "text", ["", "x", "fof1", "fof1.a", "fof2.AAAA.BBBB", "fof1.ä.B", "fof1.A.B.C", "fof1.!.!", "x" * 9999]
)
def test_malformed_token_is_rejected(text):
    with pytest.raises(BadToken):
        tokens.read(text, NOW)


@given(st.text(max_size=200))
def test_any_unsigned_text_is_rejected_as_bad_token(text):
    with pytest.raises(BadToken):
        tokens.read(text, NOW)
    with pytest.raises(BadToken):
        tokens.read("fof1." + text, NOW)


@pytest.mark.parametrize("name", ["", "-a", ".", "..", ".a", "a/b", "@a", "a b", "a\n", "ä", "x" * 129, None, 3])
def test_user_names_resembling_paths_or_options_are_rejected(name):
    with pytest.raises(InvalidValue) as refused:
        tokens.create(name, "user", NOW)
    assert refused.value.field == "user"


@pytest.mark.parametrize("name", ["a", "ana", "_x", "ana.maria-2", "0", "x" * 32])
def test_ordinary_user_names_are_accepted(name):
    assert tokens.read(tokens.create(name, "user", NOW), NOW).name == name


def test_invalid_role_or_lifetime_is_explained():
    with pytest.raises(InvalidValue, match="one of these roles: user, operator, admin, door"):
        tokens.create("ana", "root", NOW)
    for lifetime_s in (0, -1, 1e12, float("nan")):
        with pytest.raises(InvalidValue, match="ten years"):
            tokens.create("ana", "user", NOW, lifetime_s)


def test_token_is_signed_with_primary_key_and_verified_with_any_key():
    old = KEY
    new = bytes([7]) * 32
    before = Tokens(old).create("ana", "user", NOW)
    both = Tokens(new, old)
    assert both.read(before, NOW).name == "ana"
    assert Tokens(new).read(both.create("ana", "user", NOW), NOW).name == "ana"
    with pytest.raises(ForgedToken):
        Tokens(new).read(before, NOW)


def test_tokens_for_same_user_and_second_have_different_ids() -> None:
    ids = {id_of(tokens.create("ana", "user", NOW)) for _ in range(10)}
    assert len(ids) > 8
