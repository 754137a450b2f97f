"""A host with users' volumes, and requests that mount them."""

from pathlib import Path

from msgspec.structs import replace

from node.store.store import Store
from node.volumes.quotas import VolumeQuotas
from node.volumes.registry import VolumeRegistry
from node.volumes.user_volumes import UserVolumes
from scheduler.model.job import JobSpec
from scheduler.model.notice import Notice
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, Files, Volume
from tests.node.shell import SPEC, Wire


def using(*names: str) -> JobSpec:
    return replace(
        SPEC, files=Files(volumes=tuple(Volume(name=PERSONAL_VOLUMES_ROOT, target=f"/{n}", folder=n) for n in names))
    )


class Host:
    """The volume manager of one node, with an empty data directory."""

    def __init__(self, wire: Wire, name: str, root: Path, *, has_disk: bool = True) -> None:
        root.mkdir(exist_ok=True)
        self.directory = root / "volumes"
        self.directory.mkdir()
        self.events: list[Notice] = []
        peers = wire.join(name)
        self.store = Store(root / "objects.db", peers, lambda: [node for node in wire.nodes if node != name])
        self.book = VolumeRegistry(self.store)
        self.volumes = UserVolumes(
            self.book, VolumeQuotas(self.store), self.directory, 1 << 30, peers, self.events.extend, has_disk=has_disk
        )

    async def start_task(self, name: str) -> None:
        await self.volumes.prepare("ana", using(name))
        (self.directory / "ana" / name).mkdir(parents=True, exist_ok=True)
        await self.volumes.mark_created("ana", using(name))
