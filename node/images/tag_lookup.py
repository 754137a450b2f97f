"""The inputs and results of resolving the registry tags of a deployment."""

from dataclasses import dataclass, field

from node.images.reference import STACK_SEPARATOR, ImageName


@dataclass
class TagLookup:
    """Resolves tags for a deployment, which never uses a cached response of a registry.

    `pins`: the tags that the deployment has already resolved, as a stack of NAME:TAG@DIGEST, or `KEEP_IMAGE`.
    `running`: the digests that the service runs now. They are used if a tag cannot be checked.
    `resolved`: receives NAME:TAG@DIGEST for each registry tag.
    `unchecked`: receives the reason for each tag that could not be checked.
    """

    pins: str = ""
    running: str = ""
    resolved: list[str] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)


def find_pin(digests: str, name: ImageName) -> str:
    """Return the NAME:TAG@DIGEST of `name` in a stack of resolved images, or ""."""
    return next((pin for pin in digests.split(STACK_SEPARATOR) if pin.startswith(f"{name}@")), "")
