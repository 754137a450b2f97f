"""The cluster settings that configure hosts, and their combination with a host's own file, which takes precedence.

They name directories and programs of the hosts, so only administrators can read or change them. Clients import this
module without the store.
"""

import dataclasses
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from node.config.addresses import join_address
from node.config.gateway import GatewaySection
from node.config.section import fields_of
from scheduler.model.job import Constraint
from scheduler.model.settings import Setting
from scheduler.placement.fit import first_unmet

SINCE_VERSION = 11
HOST_FIELDS = ("listen", "catalogue", "inside_port")
"""The settings of `[gateway]` that only a host's file has."""
_SHARED_FIELDS = {field.name: kind for field, kind in fields_of(GatewaySection) if field.name not in HOST_FIELDS}


class HostVolume(Setting, frozen=True, tag="host-volume"):
    """A directory that jobs can mount on each host that meets the constraints.

    The options are those of `files.volumes`. `create_program` creates the home of a new site. Its arguments are the
    user and the directory below `path`.
    """

    path: str
    options: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    create_program: str = ""
    create_timeout_s: float = 20.0

    def entry(self, path: str = "") -> str:
        """Return the volume as a value of `files.volumes`, optionally at another path."""
        return f"{path or self.path}:{','.join(self.options)}"


if TYPE_CHECKING:
    _GatewayFields = Setting
else:
    _GatewayFields = msgspec.defstruct(
        "_GatewayFields", [(name, kind | None, None) for name, kind in _SHARED_FIELDS.items()], bases=(Setting,)
    )


class Gateway(_GatewayFields, frozen=True, tag="gateway"):
    """The gateway. It listens on `port`, at the node's address, on each host that meets the constraints.

    The other fields are those of the configuration's section `[gateway]`. Null selects their defaults.
    """

    port: int | None = None
    constraints: tuple[Constraint, ...] = ()

    def section_fields(self) -> dict[str, Any]:
        return {name: value for name in _SHARED_FIELDS if (value := getattr(self, name)) is not None}


class ApplicationCatalogue(Setting, frozen=True, tag="catalogue"):
    """The applications that sites can run, as the text of a catalogue file."""

    text: str


HostSetting = HostVolume | Gateway | ApplicationCatalogue
KINDS: dict[str, type[Setting]] = {
    str(kind.__struct_config__.tag): kind for kind in (HostVolume, Gateway, ApplicationCatalogue)
}


def volumes_for(
    cluster: Mapping[str, HostVolume], own: Mapping[str, str], labels: Mapping[str, str]
) -> dict[str, HostVolume]:
    """Return the cluster's volumes that a host's labels meet, or that its `files.volumes` has."""
    return {
        name: volume for name, volume in cluster.items() if name in own or not first_unmet(volume.constraints, labels)
    }


def merged_volumes(cluster: Mapping[str, HostVolume], own: Mapping[str, str]) -> dict[str, str]:
    """Return a host's `files.volumes` with the cluster's added.

    An entry of the host that has only a path keeps the cluster's options, because they may separate the users.
    """
    entries = {name: volume.entry() for name, volume in cluster.items()}
    for name, text in own.items():
        entries[name] = cluster[name].entry(text) if name in cluster and ":" not in text else text
    return entries


def merged_gateway(cluster: Gateway, own: GatewaySection, address: str | None) -> GatewaySection:
    """Return a host's `[gateway]` with the cluster's values for the settings that it omits.

    `address` is the node's, or None if the cluster's gateway must not listen on it.
    """
    fields = cluster.section_fields()
    if cluster.port is not None and address is not None:
        fields["listen"] = join_address(address, cluster.port)
    return dataclasses.replace(own, **{name: value for name, value in fields.items() if not own.is_given(name)})
