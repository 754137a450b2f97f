"""Several settings change in one transaction."""

import pytest
import trio

from tests.simulation.cluster import IMAGE, HostSpec, simulate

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


def test_account_and_shares_of_the_wildcard_user_apply_to_users_without_an_entry():
    async def scenario(cluster):
        await cluster.start([HostSpec()])
        changes = [
            {"kind": "account", "name": "guests", "fields": {"users": ["ana", "ben"]}},
            {"kind": "user", "name": "*", "fields": {"account": "guests", "shares": 5}},
            {"kind": "user", "name": "ben", "fields": {"shares": 2}},
        ]
        await cluster.request("n1", "PATCH", "/v1/settings", json={"changes": changes})
        for user in ("ana", "ben", "outsider"):
            await cluster.request("n1", "POST", "/v1/jobs", user=user, json={"image": IMAGE, "argv": ["exit", "0"]})
        jobs = (await cluster.request("n1", "GET", "/v1/jobs")).json()
        accounts = {job["owner"]: job["asked"].get("account", "") for job in jobs}
        assert accounts == {"ana": "guests", "ben": "", "outsider": ""}

        for user in ("ana", "ben"):
            body = {"image": IMAGE, "argv": ["sleep", "20"], "cpu_milli": 500, "queueing": {"account": "guests"}}
            await cluster.request("n1", "POST", "/v1/jobs", user=user, json=body)
        await trio.sleep(60)
        rows = (await cluster.request("n1", "GET", "/v1/shares")).json()["shares"]
        factors = {row["user"]: row["factor"] for row in rows if row["account"] == "guests"}
        assert factors["ana"] > factors["ben"], "with equal usage, five shares rank before two"

    simulate(1, scenario)
