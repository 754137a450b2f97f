"""Validate the cluster settings that configure hosts. Every agent applies them, so a mistake must be refused here."""

import re
from collections.abc import Iterator, Mapping

from node.api.framework.services import Services
from node.base.errors import InvalidConfig, InvalidValue
from node.config.gateway import GatewaySection
from node.config.host_settings import ApplicationCatalogue, Gateway, HostSetting, HostVolume
from node.gateway.proxy.catalogue import Catalogue, parse_apps
from node.gateway.proxy.site_builder import find_faults
from node.host.mounts.volumes import read_roots
from scheduler.model.risk import Risk, RiskCode
from scheduler.model.setting_checks import check_setting
from scheduler.model.settings import Partition
from scheduler.model.spec.files import HOMES, PERSONAL_VOLUMES_ROOT
from scheduler.model.spec.part import require

CATALOGUE_BYTES_MAX = 256 << 10
CREATE_TIMEOUT_S_MAX = 100
NAME_CHARS_MAX = 128
"""The total length of the host volumes' names, with their separators. Each node gossips them twice in its labels."""
_PATH = re.compile(r"/[^:\x00-\x1f]{0,1000}")


def check(services: Services, name: str, value: HostSetting, transaction: Mapping[str, object]) -> None:
    """Raise InvalidSpec or InvalidValue if a setting is invalid. `transaction` has it and the changes before it."""
    kind, _, short_name = name.partition("/")
    if not isinstance(value, HostVolume):
        require(short_name == "default", "name", short_name, f"There is only one {kind} setting. Use {kind}/default.")
    if not isinstance(value, ApplicationCatalogue):
        check_setting("partition/any", Partition(constraints=value.constraints))
    try:
        match value:
            case HostVolume():
                _check_volume(short_name, value)
                settings = {**services.host_config.settings.settings(), **transaction}
                _check_names({key.partition("/")[2] for key in settings if isinstance(settings[key], HostVolume)})
            case Gateway():
                _check_gateway(services, value)
            case ApplicationCatalogue():
                _check_catalogue(value.text)
    except InvalidConfig as error:
        field = name if isinstance(value, HostVolume) else error.field
        raise InvalidValue(field, error.value, error.expected) from None


def _check_volume(name: str, volume: HostVolume) -> None:
    require(name != PERSONAL_VOLUMES_ROOT, "name", name, "This name is reserved for user volumes. Choose another.")
    expected = "Use an absolute path without a colon. Put options in their own field, as in options=rw,owner-at=1."
    require(_PATH.fullmatch(volume.path), "path", volume.path, expected)
    require(len(volume.entry()) <= 4_096, "options", volume.options, "Use at most 3,000 characters.")
    root = read_roots({name: volume.entry()})[name]
    timeout_s = volume.create_timeout_s
    require(
        1 <= timeout_s <= CREATE_TIMEOUT_S_MAX, "create_timeout_s", timeout_s, f"Use 1 to {CREATE_TIMEOUT_S_MAX} s."
    )
    if program := volume.create_program:
        require(_PATH.fullmatch(program), "create_program", program, "Use an absolute path, without arguments.")
        expected = (
            f"It creates the homes of sites on a shared file system. Set it on host-volume/{HOMES}, without local."
        )
        require(name == HOMES and not root.is_local, "create_program", program, expected)


def access_risks(name: str, former: object, value: object) -> list[Risk]:
    """Return the risk of a change that opens a host volume to more users. `options` is replaced as a whole."""
    if not isinstance(former, HostVolume):
        return []
    short_name = name.partition("/")[2]
    # After a removal, a host whose file has only the path offers the volume without options.
    successor = value if isinstance(value, HostVolume) else HostVolume(former.path)
    old, new = (read_roots({short_name: volume.entry()})[short_name] for volume in (former, successor))
    losses = (
        old.owners is not None and new.owners is None,
        old.is_per_owner and (old.by_owner, old.owner_at) != (new.by_owner, new.owner_at),
        old.shares_homes and not (new.shares_homes or new.is_per_owner),
    )
    if not any(losses):
        return []
    danger = f"Without the options {','.join(former.options)} of {name}, users could mount others' files."
    remedy = "Repeat the options that should stay." if value else "First remove the volume from the hosts' files."
    return [Risk(RiskCode.WIDER_ACCESS, danger, remedy)]


def _check_names(names: set[str]) -> None:
    listed = ",".join(sorted(names))
    expected = f"The names of all host volumes can have {NAME_CHARS_MAX} characters. Remove one, or use a shorter name."
    require(len(listed) <= NAME_CHARS_MAX, "name", listed, expected)


def _check_gateway(services: Services, gateway: Gateway) -> None:
    GatewaySection(**gateway.section_fields())
    port = gateway.port
    if port is None:
        return
    require(1 <= port <= 65_535, "port", port, "Use a port from 1 to 65535.")
    is_published = ("tcp", port) in services.jobs.machine.published_ports()
    is_free = not is_published and port not in services.host_config.agent_ports
    require(is_free, "port", port, "The agent or a service uses this port. Choose another one, such as 8650.")


def _check_catalogue(text: str) -> None:
    size = len(text.encode())
    require(size <= CATALOGUE_BYTES_MAX, "text", size, f"A catalogue can have at most {CATALOGUE_BYTES_MAX:,} bytes.")
    for fault in find_faults(Catalogue(parse_apps(text))):
        raise fault


def overrides(services: Services, name: str, value: HostSetting) -> Iterator[str]:
    """Yield the entries of this node's file that take precedence over a setting."""
    config = services.host_config
    match value:
        case HostVolume():
            if (short_name := name.partition("/")[2]) in config.own_volumes:
                yield f"files.volumes.{short_name}"
        case Gateway():
            fields = [*value.section_fields(), *(["listen"] if value.port else [])]
            yield from (f"gateway.{field}" for field in fields if config.own_gateway.is_given(field))
        case ApplicationCatalogue():
            if config.own_gateway.catalogue is not None:
                yield "gateway.catalogue"
