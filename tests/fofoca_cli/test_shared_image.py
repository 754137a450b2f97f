"""One operating system image and one configuration serve all nodes."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from node.base.errors import InvalidConfig
from node.config import agent as agent_config
from node.config.sections import RuntimeSection
from node.security.keys import PLACEHOLDER, read_keys
from tests.fofoca_cli.joining_host import welcoming as welcoming


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_join_reads_token_file_and_derives_pool(welcoming, fofoca, tmp_path, encoding):
    token = tmp_path / "token"
    token.write_text(f"{welcoming[0]}\r\n", encoding)
    path = tmp_path / "agent.toml"
    path.write_text('[runtime]\naddress_pool_range = "10.128.0.0/14"\n')
    join = ("cluster", "join", "127.0.0.1", "--address", "192.168.1.12", "--name", "n2", "--config", str(path))
    assert "either --token or --token-file" in fofoca(*join).err
    assert "44-character" in fofoca(*join, "--token-file", "/dev/null").err
    assert "conflicts" in fofoca(*join, "--token-file", str(token), "--network", "10.1.0.0/24").err
    assert "10.129.12.0/24" in fofoca(*join, "--token-file", str(token)).out
    assert agent_config.load(path).runtime.address_pool == "10.129.12.0/24"


@pytest.mark.parametrize("text", ["ten", "10.128.0.0/24", "10.128.0.1/14", "fd00::/8"])
def test_unusable_pool_range_is_refused(text):
    with pytest.raises(InvalidConfig, match="address_pool_range"):
        RuntimeSection(address_pool_range=text)


def test_key_is_generated_once_at_its_first_use(fofoca, tmp_path):
    key = tmp_path / "cluster.key"
    key.touch(0o600)
    key.write_bytes(PLACEHOLDER)
    path = tmp_path / "agent.toml"
    path.write_text(f'[cluster]\nkey_file = "{key}"\n')
    assert fofoca("agent", "--check", "--config", str(path)).code == 0
    assert key.read_bytes() == PLACEHOLDER
    with ThreadPoolExecutor(8) as threads:
        (generated,) = set(threads.map(read_keys, [key] * 8))
    key.write_bytes(PLACEHOLDER)
    assert read_keys(key) != generated
