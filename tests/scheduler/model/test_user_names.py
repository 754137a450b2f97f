"""User names from directory services are valid, and their derived forms fit where they are used."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.security.tokens import Tokens
from scheduler.model.user_names import USER_NAME, dns_name, short_name

names = st.from_regex(USER_NAME, fullmatch=True)


@pytest.mark.parametrize("name", ["ana", "Ana.Silva@corp.example", "CORP\\ana", "a" * 128])
def test_token_carries_directory_name(name):
    tokens = Tokens(bytes(32))
    assert tokens.read(tokens.create(name, "admin", 2e9), 2e9).name == name


@pytest.mark.parametrize("name", ["", "..", "-a", "@a", "a/b", "a:b", "a,b", "a+host", "a b", "a\n", "a" * 129])
def test_name_with_separator_is_invalid(name):
    assert not USER_NAME.fullmatch(name)


@given(names)
def test_derived_names_fit_job_names_and_dns(name):
    assert re.fullmatch(r"[a-z0-9_][a-z0-9._-]{0,31}", short_name(name))
    assert all(re.fullmatch(r"[a-z0-9_-]{1,63}", label) for label in dns_name(name).split("."))


def test_short_names_keep_users_apart():
    assert short_name("ana.b") == "ana.b"
    assert len({short_name(name) for name in ("ana-b", "Ana-b", "ana@b", "ana\\b")}) == 4
    assert dns_name("Ana@corp.example") == "ana.corp.example"
