"""Tests for how the CLI chooses the cluster, the token and the CA file."""

from pathlib import Path

import click
import pytest

from fofoca import discovery
from fofoca.errors import ClientError, InvalidArgument
from fofoca.transport.agents import Agents
from fofoca_cli.lab import state
from fofoca_cli.lab.state import Lab, LabNode
from fofoca_cli.support import connect

NODE = LabNode(
    "n2", 2, "10.78.0.2", 8642, 7946, "/run/n2.sock", "/d", "/c", "/l", "fofoca-n2", 1, 2, 8650, "127.78.0.2"
)
LAB = Lab(runtime="lxc", isolated=True, token="lab-token", nodes=(NODE,), owner_uid=0)


def agents_at(url: str) -> Agents:
    """Return the agents that a command uses when it is given `--node-api url`."""
    with click.Context(click.Command("jobs")) as context:
        context.meta["--node-api"] = url
        return connect.agents()


@pytest.fixture(autouse=True)
def nothing_set(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("FOFOCA_API", "FOFOCA_LAB", "FOFOCA_TOKEN", connect.IN_LAB):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(state, "load", lambda: None)


@pytest.fixture
def lab(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "load", lambda: LAB)
    monkeypatch.setattr(state, "is_on", lambda node: True)


def token_of(agents: Agents) -> str | None:
    return agents._token


def test_option_overrides_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FOFOCA_API", "http://b:1")
    assert agents_at("http://a:2").addresses[0].host == "a"
    assert connect.agents().addresses[0].host == "b"


@pytest.mark.usefixtures("lab")
def test_lab_is_found_without_options() -> None:
    agents = connect.agents()
    assert [place.socket_path for place in agents.addresses] == ["/run/n2.sock"]
    assert token_of(agents) == "lab-token"


@pytest.mark.usefixtures("lab")
def test_lab_address_maps_to_socket_only_outside_lab(monkeypatch: pytest.MonkeyPatch) -> None:
    agents = agents_at("http://10.78.0.2:8642/")
    assert agents.addresses[0].socket_path == "/run/n2.sock"
    assert token_of(agents) == "lab-token"
    assert agents_at("http://127.78.0.2:8642").addresses[0].socket_path == "/run/n2.sock"
    monkeypatch.setenv(connect.IN_LAB, "n1")
    assert agents_at("http://10.78.0.2:8642").addresses[0].host == "10.78.0.2"
    assert agents_at("http://127.78.0.2:8642").addresses[0].host == "10.78.0.2", "there is no other way from inside"


@pytest.mark.usefixtures("lab")
def test_explicit_token_overrides_lab_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FOFOCA_TOKEN", "mine")
    assert token_of(connect.agents()) == "mine"
    assert token_of(agents_at(NODE.api_url)) == "mine"


@pytest.mark.usefixtures("lab")
def test_lab_token_is_never_sent_to_other_hosts() -> None:
    assert token_of(agents_at("http://evil.example:8642")) is None


def test_config_file_overrides_only_local_defaults(tmp_path: Path) -> None:
    assert [place.label for place in connect.agents().addresses] == [
        discovery.LOCAL_SOCKET, discovery.USERS_SOCKET, discovery.LOCAL_URL,
    ]  # fmt: skip
    (tmp_path / "fofoca").mkdir()
    file = tmp_path / "fofoca" / "config.toml"
    file.write_text('api = "http://c:3"\ntoken = "t"\n')
    assert (connect.agents().addresses[0].host, token_of(connect.agents())) == ("c", "t")
    file.write_text('apu = "http://c:3"\n')
    with pytest.raises(ClientError, match="apu"):
        connect.agents()


@pytest.mark.parametrize(
    "text", ["", "http://", "http://h:99999", "ftp://h", "https://h/x", "unix://run/x", "http://h/x"]
)
def test_invalid_address_is_rejected(text: str) -> None:
    from fofoca.transport.agents import parse_address

    with pytest.raises(InvalidArgument):
        parse_address(text)


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("n1", ("n1", 8642, "")),
        ("192.168.1.11:80", ("192.168.1.11", 80, "")),
        ("fd77::1", ("fd77::1", 8642, "")),
        ("[fd77::1]:80", ("fd77::1", 80, "")),
        (" http://n1:8642/\n", ("n1", 8642, "")),
        ("/run/fofoca/api.sock", ("", 0, "/run/fofoca/api.sock")),
    ],
)
def test_partial_address_is_completed_with_defaults(text: str, place: tuple[str, int, str]) -> None:
    from fofoca.transport.agents import parse_address

    address = parse_address(text)
    assert (address.host, address.port, address.socket_path) == place


def test_trailing_newline_is_stripped_from_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FOFOCA_TOKEN", "mine\r\n")
    assert token_of(agents_at("http://a:2")) == "mine"


def test_ca_file_comes_from_environment_or_config_and_applies_only_to_tcp(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def trusted(url: str) -> object:
        return vars(agents_at(url))["_ca_file"]

    assert trusted("https://h:1") is None
    (tmp_path / "fofoca").mkdir()
    (tmp_path / "fofoca" / "config.toml").write_text('ca_file = "/etc/ca.pem"\n')
    assert (trusted("https://h:1"), trusted("http://h:1"), trusted("/s")) == ("/etc/ca.pem", "/etc/ca.pem", None)
    monkeypatch.setenv("FOFOCA_CA_FILE", "/other.pem")
    assert trusted("https://h:1") == "/other.pem"


def test_lab_without_running_node_is_reported(lab: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "is_on", lambda node: False)
    with pytest.raises(ClientError, match=r"lab are stopped\. Start one with `fofoca lab start NODE`"):
        connect.agents()
