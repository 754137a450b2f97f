"""Volumes and their backup repositories in a simulated cluster."""

import trio

from tests.simulation.cluster import IMAGE, HostSpec


class Volume:
    """The volume `data` of the user ana."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.node = "n1"

    @classmethod
    async def create(cls, cluster, host_count):
        spec = HostSpec(config={"files": {"own_volumes_bytes": 1 << 30}})
        await cluster.start([spec] * host_count, ha=host_count > 2)
        volume = cls(cluster)
        files = {"volumes": [{"name": "own", "folder": "data", "target": "/data"}]}
        await volume.request("POST", "/v1/jobs", {"argv": ["exit", "0"], "image": IMAGE, "files": files})
        await trio.sleep(5)
        volume.node = cluster.runs()[0].host
        await volume.request("PATCH", "/v1/volumes/data/backups", {"every_s": 0})
        return volume

    async def request(self, method, path, body=None):
        response = await self.cluster.request(self.node, method, path, user="ana", json=body)
        assert response.is_success, response.text
        return response.json()

    async def policy(self):
        (policy,) = (policy for policy in await self.request("GET", "/v1/volume-backups") if policy["name"] == "data")
        return policy

    async def transfer(self, **body):
        """Run a transfer, and return its error."""
        status = await self.request("POST", "/v1/volumes/data/transfers", body)
        while status["state"] == "running":
            status = await self.request("GET", f"/v1/nodes/{status['node']}/transfers/{status['id']}?wait=1")
        self.warnings = status["warnings"]
        return status["error"]

    def file(self, name="data"):
        return self.cluster.hosts[self.node].data_dir / "volumes/ana" / name / "file"

    async def back_up(self, text):
        self.file().write_text(text)
        assert await self.transfer(kind="backup") == ""
        await trio.sleep(5)
        return await self.policy()

    async def history(self):
        """Restore every backup beside the volume, and return their contents."""
        contents = []
        for backup in await self.request("GET", "/v1/volumes/data/backups"):
            error = await self.transfer(kind="restore", backup=backup["id"], to=backup["id"])
            contents.append(None if error else self.file(backup["id"]).read_text())
        return contents


def repositories_of(cluster, node):
    return [config.parent for config in cluster.hosts[node].data_dir.glob("backups/*/config")]
