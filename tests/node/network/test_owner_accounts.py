"""The host accounts that count as an owner."""

import pwd

import pytest
import trio
import trio.testing

from node.agent.network import _administrator_uids
from node.base import lab_hints
from node.config.agent import from_tables
from node.network.owner_accounts import OwnerAccounts, uid_of
from tests.node.network.test_network_service import Tables, allocation, network


def test_owner_has_only_the_account_with_exactly_its_name(monkeypatch):
    assert [uid_of(name) for name in ("root", "no-such-account")] == [0, None]
    real_lookup = pwd.getpwnam
    monkeypatch.setattr(pwd, "getpwnam", lambda name: real_lookup(name.lower()))  # as in Active Directory
    assert uid_of("Root") is None


@pytest.mark.parametrize(("is_lab", "owners"), [(False, ["root"]), (True, ["root", "lab"])])
def test_admin_account_counts_as_root_and_as_the_owner_of_a_lab(monkeypatch, is_lab, owners):
    if is_lab:
        monkeypatch.setenv(lab_hints.AGENT_VARIABLE, "1")
    assert _administrator_uids(from_tables({"host": {"admin_uid": 77}})) == dict.fromkeys(owners, 77)


async def test_new_owners_extra_account_enters_the_firewall(tmp_path, nursery):
    tables = Tables()
    node = network(tmp_path, tables)
    accounts = OwnerAccounts(node, {"ann": 77})
    nursery.start_soon(accounts.run)
    await trio.testing.wait_all_tasks_blocked()
    node.attach(allocation(0), 100_000)
    with trio.fail_after(20):
        await accounts.wait_for_lookups()
    assert "accounts { 100000 . 77 }" in tables.texts[-1]
