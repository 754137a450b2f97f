"""The names of the images that users own. Each user has a namespace, which takes precedence over shared names."""

import hashlib
import re

from node.images.errors import ImageError
from node.images.reference import ImageName, parse_image_name

REGISTRY = "users.fofoca/"
"""No registry can have this host name, because the domain is the cluster's own."""
_PLAIN = re.compile(r"[a-z0-9][a-z0-9_-]*")


def namespace(owner: str) -> str:
    """Return the prefix of a user's images. A name that an image name cannot contain is replaced by its hash."""
    if _PLAIN.fullmatch(owner):
        return f"{REGISTRY}{owner}/"
    owner_hash = hashlib.sha256(owner.encode()).hexdigest()[:32]
    return f"{REGISTRY}user.{owner_hash}/"


def is_foreign(name: str, owner: str) -> bool:
    return name.startswith(REGISTRY) and not name.startswith(namespace(owner))


def owned_name(name: ImageName, owner: str) -> ImageName:
    """Return the full name of a user's own image. Raises ImageError if it is invalid or belongs to another user."""
    if is_foreign(name.name, owner):
        raise ImageError(f"The image {name} belongs to another user.")
    if name.name.startswith(REGISTRY):
        return name
    return parse_image_name(f"{namespace(owner)}{name.name.replace(':', '-')}:{name.tag}")
