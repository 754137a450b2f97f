"""A client that needs TLS explains what to do about an agent of release 0.10."""

import pytest

from fofoca import Client
from fofoca.errors import NoAgent
from tests.end_to_end.agents import Agents
from tests.node.api.certificates import write_certificate
from tests.upgrade import released
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("released_code", [released.COMMITS[9]], indirect=True)]


@pytest.fixture
def agents(tmp_path, released_code):
    agents = Agents(tmp_path, 1)
    agents["n1"].environment = released.environment(released_code)
    yield agents
    agents.end()


def whoami(agent):
    return Client(agent.url.replace("http:", "https:"), token=agent.token).whoami().user


def test_agent_without_certificate_must_be_upgraded(agents):
    agents.start()
    with pytest.raises(NoAgent, match=r"upgrade the node to release 0\.11"):
        whoami(agents["n1"])


def test_agent_with_trusted_certificate_still_works(agents, tmp_path, monkeypatch):
    agent = agents["n1"]
    write_certificate(tmp_path, "api")
    (tmp_path / "api.key").chmod(0o600)
    settings = f'[api]\ntls_cert = "{tmp_path}/api.pem"\ntls_key = "{tmp_path}/api.key"\n'
    agent.config.write_text(agent.config.read_text().replace("[api]\n", settings))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "api.pem"))
    agent.start()
    eventually("the agent is ready", lambda: " ready" in agent.log())
    assert whoami(agent) == "root"
