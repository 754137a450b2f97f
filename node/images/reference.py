"""Parse image references: NAME, NAME:TAG, NAME[:TAG]@sha256:DIGEST, sha256:DIGEST, or a stack of these.

Names follow Docker's conventions. A name may begin with a registry and its port, as in
registry.example:5000/team/app:1.2, and docker.io/library/busybox is the same as busybox.

A stack such as `app;runtime;base` combines several images into one root file system. Each image overlays the ones after
it.
"""

import re
from collections.abc import Iterable

import msgspec

from node.images.errors import ImageError

DEFAULT_TAG = "latest"
DIGEST_PREFIX = "sha256:"
STACK_SEPARATOR = ";"
STACK_MAX = 8
NAME_LENGTH_MAX = 255
HUB = "docker.io"
HUB_PREFIXES = (f"{HUB}/", f"index.{HUB}/")
"""Prefixes that Docker omits from a name, together with a following "library/"."""
HUB_HOSTS = (f"index.{HUB}", f"registry-1.{HUB}", "hub.docker.com")
"""Other host names that Docker's tools and websites use for Docker Hub."""
_NAME = re.compile(r"([a-z0-9][a-z0-9._-]*:[0-9]{1,5}/)?[a-z0-9][a-z0-9._/-]*")
_TAG = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}")
_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")


class ImageName(msgspec.Struct, frozen=True, order=True):
    """A validated image name and tag."""

    name: str
    tag: str = DEFAULT_TAG

    def __str__(self) -> str:
        return f"{self.name}:{self.tag}"


class Origin(msgspec.Struct, frozen=True):
    """The registry and repository from which an image is pulled."""

    host: str
    repository: str


def origin_of(name: str) -> Origin:
    """Return the registry and repository for an image name without a tag."""
    host, slash, rest = name.partition("/")
    if slash and ("." in host or ":" in host or host == "localhost"):
        return Origin(host, rest)
    return Origin(HUB, name if slash else f"library/{name}")


def registry_host(text: str) -> str:
    """Normalize a registry address, such as a URL from a browser or Docker's configuration, to the host in image
    names.
    """
    host = re.sub(r"^https?://", "", text.strip().lower())
    host = re.sub(r"/(v[12]/?)?$", "", host)
    return HUB if host in HUB_HOSTS else host


def parse_image_name(text: str) -> ImageName:
    """Parse NAME[:TAG]. Raises ImageError if it is invalid."""
    registry, slash, rest = text.rpartition("/")  # a colon before the last slash marks a registry port
    last, colon, tag = rest.partition(":")
    name = registry + slash + last
    if len(name) > NAME_LENGTH_MAX or not _NAME.fullmatch(name) or name == "sha256":
        raise ImageError(
            f"The image name {name[: 2 * NAME_LENGTH_MAX]!r} is not valid. Use 1 to {NAME_LENGTH_MAX} lowercase "
            "letters, digits or the characters '._/-', starting with a letter or digit. "
            "A registry port may precede a '/'. The name sha256 is reserved for digests."
        )
    for prefix in HUB_PREFIXES:
        if name.startswith(prefix):
            name = name.removeprefix(prefix).removeprefix("library/")
            break
    if colon and not _TAG.fullmatch(tag):
        raise ImageError(
            f"The image tag {tag!r} is not valid. Use 1 to 128 letters, digits or the characters '._-', not starting "
            "with '.' or '-'."
        )
    return ImageName(name, tag if colon else DEFAULT_TAG)


def is_digest(text: str) -> bool:
    return _DIGEST.fullmatch(text) is not None


def parse_digest(text: str) -> str:
    if not is_digest(text):
        raise ImageError(f"The image digest {text!r} is not valid. Use 'sha256:' followed by 64 hexadecimal digits.")
    return text


def split_pin(reference: str) -> tuple[str, str]:
    """Split NAME[:TAG]@DIGEST into the name and the digest, which is "" if absent.

    Raises ImageError for an invalid digest.
    """
    name, pinned, digest = reference.partition("@")
    return name, parse_digest(digest) if pinned else ""


def split_stack(reference: str) -> tuple[str, ...]:
    """Return the images of a stack, topmost first. Raises ImageError for empty, duplicate or too many images."""
    parts = tuple(reference.split(STACK_SEPARATOR))
    if not all(parts) or len(parts) > STACK_MAX or len(set(parts)) < len(parts):
        raise ImageError(
            f"The image stack {reference[:200]!r} is not valid. Use 1 to {STACK_MAX} different images, separated by "
            "';'."
        )
    return parts


def join_stack(parts: Iterable[str]) -> str:
    return STACK_SEPARATOR.join(parts)


def uses_latest_tag(reference: str) -> bool:
    """Return whether a valid reference has an image without a digest whose tag is `latest`, perhaps by default."""
    names = [part for part in split_stack(reference) if "@" not in part and not is_digest(part)]
    return any(parse_image_name(name).tag == DEFAULT_TAG for name in names)


def check_reference(reference: str) -> None:
    """Raise ImageError unless `reference` is a name, a digest or a stack of these."""
    for part in split_stack(reference):
        if not is_digest(part):
            name, _ = split_pin(part)
            parse_image_name(name)
