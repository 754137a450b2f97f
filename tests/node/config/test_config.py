"""Tests for configuration parsing, its one-line error messages, and the generated reference documentation."""

import ast
import stat
from pathlib import Path

import pytest

from node.base.errors import InvalidConfig
from node.config import writing
from node.config.agent import AgentConfig, all_sections, from_tables, load
from node.config.api import ApiSection
from node.config.section import declaration_of, fields_of
from node.config.sections import GossipSection, NodeSection
from node.security import keys
from tools.generate import config_reference

ROOT = Path(__file__).parents[3]


def write_config(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "agent.toml"
    path.write_text(text)
    return path


def test_empty_file_configures_node_on_loopback(tmp_path):
    config = load(write_config(tmp_path, ""))
    assert config == AgentConfig()
    assert config.api.host == config.gossip.host == "127.0.0.1"
    assert config.node_name
    assert str(config.socket_path) == "/var/lib/fofoca/run/api.sock"
    assert str(config.key_file) == "/var/lib/fofoca/cluster.key"


def test_human_readable_quantities_are_parsed(tmp_path):
    config = load(
        write_config(
            tmp_path,
            """
            [resources]
            cpu_milli = "1.5"
            extra = { gpu = "2" }
            memory_bytes = "2G"
            overcommit_cpu = 2
            [runtime]
            start_timeout_s = "1m30s"
            log_bytes_max = "1M"
            [scheduler]
            lost_grace_s = 3
            [node]
            labels = { disk = "ssd", gpu = "" }
            [network]
            networks = { storage = "br1 10.90.1.0/24 fd90::/64" }
            """,
        )
    )
    assert (config.resources.cpu_milli, config.resources.memory_bytes) == (1500, 2 << 30)
    assert config.resources.overcommit_settings()["cpu_ratio_permille"] == 2000
    assert (config.runtime.start_timeout_s, config.runtime.log_bytes_max) == (90.0, 1 << 20)
    assert config.scheduler.lost_grace_s == 3.0
    assert config.node.labels == {"disk": "ssd", "gpu": ""}
    assert config.resources.extra == {"gpu": "2"}
    assert config.network.networks == {"storage": "br1 10.90.1.0/24 fd90::/64"}


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"apx": {}}, "apx: {} is not valid. There is no such setting. Did you mean `api`?"),
        ({"api": {"prot": 1}}, "api.prot: 1 is not valid. There is no such setting. Did you mean `port`?"),
        (
            {"network": {"networks": {"storage": "br1"}}},
            "network.networks.storage: 'br1' is not valid. Use BRIDGE POOL [POOL6], separated by spaces",
        ),
        (
            {"resources": {"extra": {"gpu": "two"}}},
            "resources.extra.gpu: 'two' is not valid. Use counts written as strings",
        ),
        ({"api": 3}, "api: 3 is not valid. The section must be a TOML table, written as [api]"),
        ({"api": {"port": "x"}}, "api.port: 'x' is not valid. The value must be an integer from 1 to 65,535"),
        ({"api": {"port": True}}, "api.port: True is not valid. The value must be an integer from 1 to 65,535"),
        ({"api": {"port": 1.5}}, "api.port: 1.5 is not valid. The value must be an integer from 1 to 65,535"),
        ({"api": {"port": 65_536}}, "api.port: 65536 is not valid. The value must be an integer from 1 to 65,535"),
        ({"api": {"stall_timeout_s": "soon"}}, "api.stall_timeout_s: 'soon' is not valid. Use a duration such as"),
        ({"gossip": {"probe_interval_s": float("nan")}}, "gossip.probe_interval_s: nan is not valid"),
        (
            {"resources": {"memory_bytes": "64Q"}},
            "resources.memory_bytes: '64Q' is not valid. Use a size in bytes, optionally with K",
        ),
        ({"resources": {"overcommit_cpu": 0.5}}, "resources.overcommit_cpu: 0.5 is not valid"),
        ({"resources": {"cpu_milli": 100, "reserve_cpu_milli": 100}}, "must be less than resources.cpu_milli (100)"),
        ({"runtime": {"kind": "docker"}}, "must be one of auto, lxc, process"),
        ({"runtime": {"cgroup_root": "../x"}}, "runtime.cgroup_root: '../x' is not valid. Use a relative path"),
        ({"runtime": {"cgroup_root": "/x"}}, "Use a relative path"),
        ({"runtime": {"address_pool": "10.7.1.1/24"}}, "Use a network such as 10.77.1.0/24"),
        ({"runtime": {"address_pool": "10.7.1.0/31"}}, "/30 or larger"),
        ({"runtime": {"bridge": "a/b"}}, "Use a network interface name"),
        ({"cluster": {"seeds": "n1:1"}}, "cluster.seeds: 'n1:1' is not valid. The value must be a list of strings"),
        ({"cluster": {"seeds": ["n1"]}}, "cluster.seeds: 'n1' is not valid. Use HOST:PORT"),
        ({"cluster": {"seeds": ["n1:99999"]}}, "Use HOST:PORT"),
        ({"cluster": {"seeds": [3]}}, "cluster.seeds: 3 is not valid"),
        ({"cluster": {"key_file": "key"}}, "Use an absolute path"),
        ({"node": {"name": "A_b"}}, "node.name: 'A_b' is not valid. Use 1 to 63 lowercase letters"),
        (
            {"node": {"number": 11_000}},
            "node.number: 11000 is not valid. The value must be an integer from 1 to 10,999",
        ),
        ({"node": {"labels": {"a b": "c"}}}, "node.labels: 'a b' is not valid"),
        ({"node": {"labels": ["a"]}}, "Use labels"),
        ({"node": {"labels": {"a": 1}}}, "node.labels.a: 1 is not valid"),
        ({"node": {"data_dir": "x\0"}}, "Use an absolute path"),
        ({"node": {"data_dir": "/" + "x" * 200}}, "Use a shorter path, or set api.unix_socket"),
        ({"gossip": {"probe_timeout_s": 0.9}}, "must be at most half of gossip.probe_interval_s (1)"),
        ({"gossip": {"probe_interval_s": 5}}, "must be at least gossip.probe_interval_s (5)"),
        (
            {"log": {"level": "loud"}},
            "log.level: 'loud' is not valid. The value must be one of debug, info, warning, error",
        ),
    ],
)
def test_error_is_one_line_with_field_value_and_expectation(tables, message):
    with pytest.raises(InvalidConfig) as refused:
        from_tables(tables)
    assert message in str(refused.value)
    assert "\n" not in str(refused.value)


def test_node_without_key_file_generates_its_key_once(tmp_path):
    config = from_tables({"node": {"data_dir": str(tmp_path)}})
    assert config.lacks_key()
    assert config.cluster_keys() == config.cluster_keys() == keys.read_keys(tmp_path / "cluster.key")
    assert not config.lacks_key()


def test_key_is_not_generated_if_other_nodes_must_have_it(tmp_path):
    for cluster in ({"seeds": ["10.0.0.1:7946"]}, {"key_file": str(tmp_path / "lost.key")}):
        with pytest.raises(InvalidConfig, match=r"cluster\.key_file"):
            from_tables({"node": {"data_dir": str(tmp_path)}, "cluster": cluster}).cluster_keys()
    assert list(tmp_path.iterdir()) == []


def test_key_of_a_faster_process_is_kept(tmp_path):
    keys.create_key(tmp_path / "key")
    first = keys.read_keys(tmp_path / "key")
    keys.generate_key(tmp_path / "key")
    assert keys.read_keys(tmp_path / "key") == first


def test_sections_constructed_in_python_are_validated():
    with pytest.raises(InvalidConfig):
        ApiSection(port=0)
    with pytest.raises(InvalidConfig):
        GossipSection(probe_interval_s=1)
    with pytest.raises(InvalidConfig):
        NodeSection(name="-")


@pytest.mark.parametrize("text", ["x", "[api", "a = 1\na = 2", "[api]\nport = 1\n[api]\n"])
def test_invalid_toml_gives_one_line_error(tmp_path, text):
    with pytest.raises(InvalidConfig) as refused:
        load(write_config(tmp_path, text))
    assert "\n" not in str(refused.value)


def test_unreadable_file_error_names_the_file(tmp_path):
    binary = tmp_path / "binary"
    binary.write_bytes(b"\xff\xfe\x00")
    for path in (tmp_path / "missing", tmp_path, binary):
        with pytest.raises(InvalidConfig, match=path.name):
            load(path)


def test_config_round_trips_through_toml(tmp_path):
    tables = {
        "node": {"name": "n1", "labels": {"disk": 'a "quoted" \\ one', "é/x": "ü\n"}, "number": 7},
        "cluster": {"key_file": "/etc/fofoca.key", "seeds": ["10.0.0.1:7946", "[::1]:1"]},
        "resources": {"cpu_milli": "2", "overcommit_memory": 1.25},
        "log": {"format": "json"},
    }
    tables["node"]["labels"].pop("é/x")
    config = from_tables(tables)
    assert load(write_config(tmp_path, writing.to_toml(config))) == config
    assert writing.to_toml(AgentConfig()) == ""


def test_documentation_matches_declarations():
    documented = (ROOT / "docs/reference/configuration.md").read_text()
    assert documented == config_reference.document(), "run: python -m tools.generate"


def test_every_setting_is_documented():
    for section in all_sections():
        assert section.about.endswith(".")
        for field, _ in fields_of(section):
            declaration = declaration_of(field)
            assert declaration.meaning.endswith("."), field.name
            assert field.default is not None or declaration.unset, f"{field.name}: say what happens without a value"


def test_key_file_must_be_accessible_only_to_owner(tmp_path):
    path = tmp_path / "key"
    keys.create_key(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert len(keys.read_keys(path).primary) == 32
    with pytest.raises(FileExistsError):
        keys.create_key(path)
    path.chmod(0o640)
    with pytest.raises(InvalidConfig, match="chmod 600"):
        keys.read_keys(path)


@pytest.mark.parametrize("content", [b"", b"short", b"AAAA", b"!" * 44, b"A" * 43, b"\xff" * 32])
def test_malformed_key_file_is_rejected(tmp_path, content):
    path = tmp_path / "key"
    path.write_bytes(content)
    path.chmod(0o600)
    with pytest.raises(InvalidConfig, match="32 random bytes"):
        keys.read_keys(path)


def test_config_module_does_not_import_network_libraries(tmp_path):
    source = (ROOT / "node" / "config" / "agent.py").read_text()
    imported = {
        alias.name for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Import) for alias in node.names
    }
    assert not imported & {"httpx", "trio"}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_with_windows_encodings_are_read(tmp_path, encoding):
    write_config(tmp_path, "").write_bytes('[node]\r\nname = "n7"\r\n'.encode(encoding))
    assert load(tmp_path / "agent.toml").node_name == "n7"
    key = tmp_path / "key"
    keys.create_key(key)
    primary = keys.read_keys(key).primary
    key.write_bytes(key.read_text().replace("\n", "\r\n").encode(encoding))
    assert keys.read_keys(key).primary == primary


def test_error_message_does_not_leak_password(tmp_path):
    password = tmp_path / "password"
    known = {"kind": "etcd", "etcd_urls": ["http://127.0.0.1:1"], "etcd_user": "u", "etcd_password_file": str(password)}
    ledger = from_tables({"ledger": known}).ledger
    password.write_bytes("sécret\r\n".encode("utf-8-sig"))
    assert ledger.etcd_password() == "sécret"
    password.write_bytes("sécret\n".encode("cp1252"))
    with pytest.raises(InvalidConfig, match="must contain UTF-8") as refused:
        ledger.etcd_password()
    assert "cret" not in str(refused.value)
