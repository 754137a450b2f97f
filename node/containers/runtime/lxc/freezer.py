"""Freeze LXC containers through their cgroups."""

import trio

from node.containers.runtime.access import Freezer
from node.containers.runtime.errors import FreezeError
from node.containers.runtime.lxc.parts import LxcParts
from node.host.cgroups import CgroupError

FREEZE_TIMEOUT_S = 5.0
FREEZE_POLL_S = 0.002


class CgroupFreezer(Freezer):
    def __init__(self, parts: LxcParts) -> None:
        super().__init__(parts.index, "lxc")
        self._cgroups = parts.cgroups
        self._warm = parts.warm

    async def freeze(self, name: str) -> None:
        self._warm.retire(name)  # If the task is just exiting, its warm container stays frozen.
        await self._set_frozen(name, frozen=True)

    async def thaw(self, name: str) -> None:
        await self._set_frozen(name, frozen=False)

    def is_frozen(self, name: str) -> bool:
        try:
            return self._cgroups.is_frozen(self._warm.container_of(name))
        except OSError, CgroupError:
            return False

    async def _set_frozen(self, name: str, frozen: bool) -> None:
        """Freeze or thaw a container. A process in a system call freezes as soon as the call can be interrupted."""
        directory = self._index.existing(name)
        container = self._warm.container_of(name)
        if not directory.is_locked() or directory.started_unix_s() is None:
            raise FreezeError(name, "it is not running")
        try:
            with trio.fail_after(FREEZE_TIMEOUT_S):
                self._cgroups.freeze(container, frozen)
                while not self._has_reached(name, frozen):  # noqa: ASYNC110
                    await trio.sleep(FREEZE_POLL_S)
        except trio.TooSlowError:
            self._cgroups.freeze(container, False)
            raise FreezeError(name, f"it did not freeze within {FREEZE_TIMEOUT_S:g} s and continues to run") from None
        except (OSError, CgroupError) as error:
            raise FreezeError(name, str(error)) from error

    def _has_reached(self, name: str, frozen: bool) -> bool:
        if frozen:
            return self._cgroups.is_frozen(self._warm.container_of(name))
        return not self.is_frozen(name)  # A thawed container may exit at once, which removes its cgroup.
