"""The JSON documents of images and registries. They follow the conventions of `documents.py`."""

from typing import Any

import msgspec


class ImageCopyDocument(msgspec.Struct, frozen=True, kw_only=True):
    """One node's copy of an image.

    - `percent`: below 100 while the node is downloading the image.
    - `fetched`: whether the copy was fetched from another node, which retains the image.
    - `uses`: the number of current users.
    - `used_by`: up to 100 of those users.
    """

    node: str
    percent: int
    imported_unix_s: int
    last_used_unix_s: float
    fetched: bool
    uses: int
    used_by: list[str]


class ImageDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An image, with its copies on the nodes and its run configuration.

    After an import, `notes` lists anything that the import changed or skipped.
    """

    name: str
    tag: str
    digest: str
    size_bytes: int
    nodes: list[str] = msgspec.field(default_factory=list)
    copies: list[ImageCopyDocument] = msgspec.field(default_factory=list)
    config: dict[str, Any] = msgspec.field(default_factory=dict)
    notes: list[str] = msgspec.field(default_factory=list)


class ImageNameDocument(msgspec.Struct, frozen=True):
    """The name and tag of a removed image."""

    name: str
    tag: str


class HostDocument(msgspec.Struct, frozen=True):
    """A registry that was removed from the allowed list."""

    host: str


class RegistryDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An allowed image registry. `beside` lists other hosts that it may redirect nodes to."""

    host: str
    user: str
    beside: list[str]
    mirrors: list[str]
    plain_http: bool
    authorities: str


class PrunedDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An image copy or a cached layer that a node removed, or would remove in a dry run."""

    node: str
    digest: str
    size_bytes: int


class PruneDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The image names and copies that were removed, or would be removed in a dry run."""

    names: list[str]
    copies: list[PrunedDocument]
