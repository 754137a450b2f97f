"""Several settings change in one transaction."""

import pytest

from tests.simulation.cluster import HostSpec, simulate

CHANGES = [
    {"kind": "account", "name": "science", "fields": {"users": ["ana"]}},
    {"kind": "account", "name": "physics", "fields": {"parent": "science"}},
    {"kind": "volumes", "name": "ssd", "fields": {"size_bytes_max": 1 << 30}},
]


@pytest.mark.parametrize("ha", [False, True])
def test_related_settings_change_together_or_not_at_all(ha):
    async def scenario(cluster):
        async def change(*changes):
            response = await cluster.request("n2", "PATCH", "/v1/settings", json={"changes": changes})
            return response.status_code

        async def names():
            response = await cluster.request("n3", "GET", "/v1/settings")
            return {setting["name"] for setting in response.json()}

        await cluster.start([HostSpec()] * 3, ha=ha)
        before = await names()
        assert await change(*CHANGES, {"kind": "account", "name": "x", "fields": {"parent": "absent"}}) in (400, 422)
        assert await names() == before
        assert await change(*CHANGES) == 200
        assert await names() == before | {"science", "physics", "ssd"}
        addition = CHANGES[0] | {"fields": {"users": ["ana", "ben"]}, "expected": {"users": ["ana"]}}
        assert [await change(addition), await change(addition)] == [200, 409]
        assert await change(*({"kind": "user", "name": f"u{number}", "fields": {}} for number in range(100))) == 200

    simulate(1, scenario)
