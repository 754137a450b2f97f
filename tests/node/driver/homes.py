"""Build a `HomeService` for tests."""

from typing import cast

import trio

from cluster import KeyRing
from node.base.errors import UnknownImage
from node.driver.home_service import HomeService
from node.images.exchange import ImageExchange
from node.security.job_secrets import JobSecrets
from scheduler.model.actions import Action, JobChanged
from tests.node.shell import Node

DIGEST = "sha256:" + "d" * 64


class Images:
    """A fake image exchange with a single image, whose stop signal is QUIT."""

    async def digest_of(self, reference: str, owner: str = "", *, may_pull: bool = True, lookup: object = None) -> str:
        await trio.lowlevel.checkpoint()
        if reference != "busybox":
            raise UnknownImage(reference)
        return DIGEST

    def knows_volumes(self, digests: str) -> bool:
        return True

    async def volumes(self, digests: str) -> list[str]:
        return []

    def stop_signal(self, digests: str) -> str:
        return "QUIT" if digests == DIGEST else ""


def home_of(node: Node, *, image_required: bool = False) -> HomeService:
    home = HomeService(
        node.effects, cast(ImageExchange, Images()), JobSecrets(KeyRing(bytes(32))), image_required=image_required
    )

    def wake(action: Action) -> None:
        if isinstance(action, JobChanged):
            home.changed(action.job_id)

    node.watcher = wake
    return home
