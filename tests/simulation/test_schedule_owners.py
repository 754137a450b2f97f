"""Schedules that an operator creates for other users."""

from msgspec.structs import replace

from node.api.jobs import admission
from scheduler.model.spec.user import HostUser
from tests.simulation.cluster import HostSpec, simulate


def test_schedule_that_shares_the_callers_host_account_gets_a_warning(monkeypatch):
    account = HostUser("olga", 1000, 1000, ())
    monkeypatch.setattr(admission, "_with_host_user", lambda _, spec: replace(spec, user=account))

    async def scenario(cluster):
        await cluster.start([HostSpec()])
        body = {"argv": ["exit", "0"], "image": "host", "every": "1h"}
        own = await cluster.request("n1", "PUT", "/v1/schedules/nightly", json=body)
        assert own.is_success, own.text
        assert "can run commands" not in own.text
        shared = await cluster.request("n1", "PUT", "/v1/schedules/nightly?owner=ana", json=body)
        assert "the local account olga, and ana can run commands in them" in shared.text

    simulate(1, scenario)
