"""`fofoca console` logs a local account in once, and extends no other kind of access."""

from dataclasses import replace

import pytest

from node.base.errors import ApiProblem
from node.host.confinement import Confinement
from node.security.tokens import id_of
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import with_shell


def new_code(user):
    return user.output("fofoca console").partition("/console/#code=")[2]


def redeem(shell, code):
    return shell.api().with_token("").post("/console/session", {"code": code}).json()["token"]


@with_shell
def test_link_opens_one_limited_session(shell, monkeypatch):
    shell.start_cluster([HostSpec(config={"api": {"console_session_s": seconds}}) for seconds in (120, 0)])
    ana = shell.login("ana")
    assert "api.console_session_s" in ana.at("n2").run("fofoca console").err
    code = new_code(ana)
    token = redeem(shell, code)
    with pytest.raises(ApiProblem, match="already used"):
        redeem(shell, code)
    assert id_of(token) in ana.output("fofoca token ls")
    session = replace(shell, environment={"FOFOCA_TOKEN": token})
    assert session.at("n2").output("fofoca whoami").startswith("ana (user)")
    assert "with a token" in session.run("fofoca console").err
    ana.ok("token", "revoke", id_of(token))
    assert "revoked" in session.at("n2").run("fofoca whoami").err

    session = replace(shell, environment={"FOFOCA_TOKEN": redeem(shell, new_code(ana))})
    session.ok("whoami")
    code = new_code(ana)
    shell.advance(301)
    assert "expired" in session.run("fofoca whoami").err
    with pytest.raises(ApiProblem, match="expired"):
        redeem(shell, code)

    code = new_code(ana)
    shell.ok("user", "suspend", "ana")
    with pytest.raises(ApiProblem, match="suspended"):
        redeem(shell, code)

    in_job = Confinement(is_in_container=True, is_sandboxed=False)
    monkeypatch.setattr("node.api.framework.server.confinement_of", lambda *_: in_job)
    assert "in a job" in shell.login("bia").run("fofoca console").err
