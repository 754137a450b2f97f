"""What admission and webhooks need to know about the ingress."""

from collections.abc import Collection, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext

from scheduler.model.job import JobSpec


class Ingress:
    """The ingress of an agent without that feature. node/features/ingress/ supplies a subclass."""

    @property
    def nodes(self) -> Collection[str]:
        """The nodes that an operator has chosen for the ingress."""
        return ()

    def is_running_on(self, node: str) -> bool:
        return False

    def check(self, owner: str, specs: Iterable[JobSpec], *, operator: bool) -> list[str]:
        """Return the host names in `specs` that are not claimed yet. Raises NotPermitted or Conflict."""
        return []

    def claiming(self, owner: str, hosts: list[str]) -> AbstractAsyncContextManager[None]:
        """Claim new host names for the deployment in the block, and withdraw all claims if anything is refused."""
        return nullcontext()
