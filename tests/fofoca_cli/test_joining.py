"""Tests for the requests, output and written files of `fofoca cluster`."""

import json
import re
import textwrap
import time
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.gossip.encryption import KeyRing
from fofoca.transport.agents import Agents
from fofoca_cli.commands import host_start
from node.base.errors import AgentUnreachable, InvalidValue
from node.config import agent as agent_config
from node.config.new_host import new_host_config
from node.features.backup.archive import ClusterBackup
from node.host.preflight import checks
from node.peers.joining import host_setup
from node.peers.joining.invitation import Welcome
from node.security.keys import create_key, read_keys
from node.security.secret_box import SecretBox
from node.store.cache_file import read_records, write_records
from node.store.stored_secrets import PURPOSE, SECRETS, StoredSecret
from tests.fofoca_cli.joining_host import KEY
from tests.fofoca_cli.joining_host import welcoming as welcoming


def test_invite_prints_join_command(agent, fofoca):
    response = {"token": "TOKEN", "address": "192.168.1.11:8642", "hosts": 4, "until": time.time() + 7_200.5}
    agent.prepare("POST", "/v1/cluster/invitations", response)
    printed = fofoca("cluster", "invite", "--hosts", "4", "--valid", "2h")
    assert agent.requests == [("POST", "/v1/cluster/invitations", {"hosts": 4, "valid_s": 7_200})]
    assert "4 more hosts" in printed.out
    assert "    fofoca cluster join 192.168.1.11:8642 --token TOKEN\n" in printed.out
    assert json.loads(fofoca("cluster", "invite", "--json").out) == response


def test_join_keeps_local_settings_and_adds_cluster_settings(welcoming, fofoca, tmp_path):
    invitation, join_requests = welcoming
    path = tmp_path / "agent.toml"
    path.write_text('[node]\nlabels = { disk = "ssd" }\n[runtime]\naddress_pool = "10.1.0.0/24"\n')
    options = ("--address", "192.168.1.12", "--name", "n2", "--config", str(path))
    printed = fofoca("cluster", "join", "127.0.0.1", "--token", str(invitation), *options)
    assert printed.code == 0, printed.err
    assert [(request.name, request.address) for request in join_requests] == [("n2", "192.168.1.12")]
    config = agent_config.load(path)
    assert (config.node.name, config.node.labels, config.gossip.host) == ("n2", {"disk": "ssd"}, "192.168.1.12")
    assert (config.cluster.seeds, config.runtime.address_pool) == (("192.168.1.11:7946",), "10.77.2.0/24")
    assert read_keys(tmp_path / "cluster.key").keys == (b"01234567890123456789012345678901",)
    assert (tmp_path / "agent.toml.former").read_text().startswith("[node]\nlabels")


def files_in(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


def test_create_keeps_key_and_settings(welcoming, fofoca, tmp_path):
    path = tmp_path / "agent.toml"
    create_key(key_file := tmp_path / "own.key")
    key = key_file.read_text()
    path.write_text(
        f'[node]\naddress = "192.168.1.11"\ndata_dir = "{tmp_path}"\n'
        f'[cluster]\nname = "prod"\nkey_file = "{key_file}"\n'
        '[api]\nhost = "0.0.0.0"\n[network]\nmode = "nat"\n[limits]\nstrict_defaults = true\n'
        '[door]\nlisten = "127.0.0.1:8080"\n'
    )
    created = fofoca("cluster", "create", "--config", str(path))
    assert (created.code, created.err) == (0, "")
    config = agent_config.load(path)
    assert (config.key_file, key_file.read_text(), config.cluster.name) == (key_file, key, "prod")
    assert (config.gossip.host, config.api.host, config.network.mode) == ("192.168.1.11", "0.0.0.0", "nat")
    assert config.limits.strict_defaults
    assert '[gateway]\nlisten = "127.0.0.1:8080"' in path.read_text()
    assert "door" not in path.read_text()
    assert (config.host, config.limits.dedicated_cores) == (new_host_config().host, True)


def test_join_does_not_make_secrets_unreadable_silently(welcoming, fofoca, tmp_path):
    path = tmp_path / "agent.toml"
    path.write_text(f'[node]\ndata_dir = "{tmp_path}"\n')
    create_key(tmp_path / "cluster.key")
    box = SecretBox(KeyRing(read_keys(tmp_path / "cluster.key").primary), PURPOSE)
    record = SECRETS.record(StoredSecret("ana", "word", box.encrypt(b"open", "ana/word"), 1))
    write_records(tmp_path / "objects.db", {record.key: record})
    (tmp_path / "strictness").write_text("lenient\n")
    before = files_in(tmp_path)
    options = ("--token", str(welcoming[0]), "--address", "192.168.1.12", "--config", str(path))
    refused = fofoca("cluster", "join", "127.0.0.1", *options)
    assert (refused.code, files_in(tmp_path)) == (2, before)
    assert "secret ana/word" in refused.err
    assert fofoca("cluster", "join", "127.0.0.1", *options, "--discard-secrets").code == 0
    assert (read_records(tmp_path / "objects.db"), (tmp_path / "strictness").read_text()) == ([], "")


def test_package_has_the_defaults_of_a_new_host():
    packaged = agent_config.load(Path(__file__).parents[2] / "packaging/host/agent.toml")
    assert replace(packaged, cluster=new_host_config().cluster) == new_host_config()


@pytest.mark.parametrize("is_enabled", [True, False])
def test_restored_host_gets_the_choices_of_its_cluster(tmp_path, is_enabled):
    backup = ClusterBackup(
        cluster="main", unix_s=0, keys=KEY, gossip_port=7946, api_port=8642, routed=True, ha_disabled=False,
        ledgers={}, files={}, dedicated_cores=is_enabled, login_profile=is_enabled,
    )  # fmt: skip
    path = tmp_path / "agent.toml"
    host_start.configure_restored_host(path, new_host_config(), None, "192.168.1.11", None, backup)
    config = agent_config.load(path)
    assert (bool(config.limits.dedicated_cores), config.host.is_login) == (is_enabled, is_enabled)


def test_repeated_create_changes_nothing(welcoming, fofoca, tmp_path):
    path = tmp_path / "agent.toml"
    create_key(tmp_path / "cluster.key")  # A newly installed package has a key, but is no cluster yet.
    path.write_text(f'[cluster]\nkey_file = "{tmp_path}/cluster.key"\n')
    command = ("cluster", "create", "--address", "192.168.1.11", "--config", str(path), "--json")
    first = fofoca(*command)
    assert "Created cluster main" in first.err
    before = files_in(tmp_path)
    for options in ((), ("--force",)):
        again = fofoca(*command, *options)
        assert (again.code, again.out) == (0, first.out)
    for options in (("other",), ("--nat",), ("--name", "other"), ("--network", "10.9.0.0/24")):
        refused = fofoca(*command, *options)
        assert refused.code == 2
        assert "Nothing was changed" in refused.err
    assert files_in(tmp_path) == before


def test_repeated_join_changes_nothing(welcoming, fofoca, tmp_path):
    invitation, join_requests = welcoming
    options = ("--address", "192.168.1.12", "--config", str(tmp_path / "agent.toml"), "--json")
    assert fofoca("cluster", "create", *options).code == 0  # A single-node cluster can join another.

    def join(host):
        return fofoca("cluster", "join", host, "--token", str(invitation), *options)

    first = join("192.168.1.11")
    assert "joined cluster main" in first.err
    before = files_in(tmp_path)
    for host, requests in (("192.168.1.11", 1), ("127.0.0.1", 2)):
        again = join(host)
        assert (again.code, again.out, len(join_requests)) == (0, first.out, requests)
    assert files_in(tmp_path) == before

    (tmp_path / "cluster.key").unlink()
    create_key(tmp_path / "cluster.key")
    before = files_in(tmp_path)
    assert "To move it to another cluster" in join("127.0.0.1").err
    assert files_in(tmp_path) == before


def test_host_check_uses_configured_data_directory(fofoca, tmp_path, monkeypatch):
    seen = []
    error = checks.Finding("layers", checks.Severity.ERROR, "none", "no container starts", "mount another")
    monkeypatch.setattr(checks, "check_host", lambda host: seen.append(host.data_directory) or [error])
    path = tmp_path / "agent.toml"
    path.write_text('[node]\ndata_dir = "/srv/fofoca"\n')
    assert "mount another" in fofoca("cluster", "create", "--config", str(path)).err
    assert seen == ["/srv/fofoca"]


def test_host_without_default_route_requires_address(welcoming, fofoca, tmp_path, monkeypatch):
    def no_route(host):
        raise InvalidValue("address", host, "this host has no way there")

    monkeypatch.setattr(host_setup, "address_towards", no_route)
    refused = fofoca("cluster", "create", "--config", str(tmp_path / "agent.toml"))
    assert refused.code == 2
    assert "no default route" in refused.err
    assert host_setup.DEFAULT_ROUTE_PROBE not in refused.err


def test_create_avoids_host_networks_and_prints_json(welcoming, fofoca, tmp_path, monkeypatch):
    monkeypatch.setattr(host_setup, "networks", lambda: ("192.168.1.0/24", "10.77.5.0/24"))
    path = tmp_path / "agent.toml"
    made = fofoca("cluster", "create", "lab", "--address", "192.168.1.11", "--config", str(path), "--json")
    runtime = agent_config.load(path).runtime
    network = runtime.address_pool
    assert runtime.bridge == "fofoca0", "br0 may be the host's own"
    assert runtime.first_user_id > 600_100_000, "Debian gives local users sub-ids up to there"
    assert json.loads(made.out) == {
        "cluster": "lab", "address": "192.168.1.11", "network": network, "runs": False, "invitation": None,
    }  # fmt: skip
    assert network == "10.77.8.0/22"


def test_malformed_token_is_rejected_before_any_request(welcoming, fofoca):
    refused = fofoca("cluster", "join", "127.0.0.1", "--token", "no-token")
    assert refused.code == 2
    assert "fofoca cluster invite" in refused.err
    assert not welcoming[1]


def test_wrong_port_error_points_to_invite_output(welcoming, fofoca, tmp_path, monkeypatch):
    def hang_up(self, path, body):
        raise AgentUnreachable("127.0.0.1:7946", "the connection broke")

    monkeypatch.setattr(Agents, "post_bytes", hang_up)
    options = ("--token", str(welcoming[0]), "--address", "192.168.1.12", "--config", str(tmp_path / "agent.toml"))
    refused = fofoca("cluster", "join", "127.0.0.1:7946", *options)
    assert refused.code == 75
    assert "port that `fofoca cluster invite` printed" in refused.err


def test_manual_config_example_matches_generated_config(tmp_path):
    page = (Path(__file__).parents[2] / "docs/operations/install.md").read_text()
    by_hand = re.search(r"^ {4}\[node\]\n.*?^(?=\w)", page, re.MULTILINE | re.DOTALL)[0]
    (tmp_path / "by-hand.toml").write_text(textwrap.dedent(by_hand))
    path = tmp_path / "agent.toml"
    seeds = ("192.168.1.11:7946", "192.168.1.12:7946")
    welcome = Welcome(
        "main", KEY, seeds, 7946, 8642, "10.77.1.0/24", routed=True, dedicated_cores=True, login_profile=True
    )
    host_setup.write(path, host_setup.existing_config(path), None, "192.168.1.11", welcome)
    written = path.read_text().replace(str(tmp_path), "/etc/fofoca")
    path.write_text(written)
    assert agent_config.load(tmp_path / "by-hand.toml") == agent_config.load(path)


def test_repeated_create_does_not_replace_a_lost_key(welcoming, fofoca, tmp_path):
    path = tmp_path / "agent.toml"
    path.write_text(f'[node]\ndata_dir = "{tmp_path}"\n')
    command = ("cluster", "create", "--address", "192.168.1.11", "--config", str(path))
    assert fofoca(*command, "mine").code == 0
    assert "already belongs to cluster mine" in fofoca(*command).out
    (tmp_path / "host-id").write_text("0123456789abcdef")
    (tmp_path / "cluster.key").unlink()
    assert "its key is missing" in fofoca(*command).err
    assert not (tmp_path / "cluster.key").exists()
