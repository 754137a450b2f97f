"""Parser for Container Device Interface (CDI) specifications, up to version 1.0.

Hooks are programs that would run as root on the host, so they are never run. NVIDIA's `create-symlinks` hook is
emulated with bind mounts. Every edit that has no equivalent is reported in the log.
"""

import os
import re
import stat
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
lazy import yaml

from node.base import logs
from node.host.devices.device_files import identifying, is_slice, named, whole_device
from scheduler.text_encoding import decode_text, parse_json

SPEC_DIRECTORIES = (Path("/etc/cdi"), Path("/var/run/cdi"))
"""The directories that hold CDI files. The second takes precedence, because it is regenerated at every boot."""
SUFFIXES = (".json", ".yaml", ".yml")
FILE_BYTES_MAX = 4 << 20
KIND = r"[A-Za-z][A-Za-z0-9.-]{0,62}/[A-Za-z][A-Za-z0-9_.-]{0,62}"
DEVICE = r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,62}"
COVERED_HOOKS = frozenset({"update-ldcache", "chmod", "disable-device-node-modification"})
"""Hooks with an equivalent. The runtime extends the library cache, and devices are open to all users of the container,
which cannot create or modify device files."""
ALL_DEVICES = "all"
SYMLINK_HOOK = "create-symlinks"
OPTIONAL_DEVICES = ("/dev/nvidia-modeset", "/dev/nvidia-uvm-tools")
"""Device files that only displays and profilers use. Compute nodes often lack them."""
OPTIONAL_LIBRARY = r"lib(?!nvidia-(ml|ptxjitcompiler|nvvm|gpucomp)\.)\w*nv.*"
"""NVIDIA's libraries for graphics and video, which CUDA does not need. Some have their own release cycles."""
KNOWN_EDITS = frozenset({"env", "deviceNodes", "hooks", "mounts", "additionalGids"})
"""The last has an equivalent, because devices are open to all users of the container."""

log = logs.get("devices")


class Device(msgspec.Struct, frozen=True):
    """A device file of the host that a container may use."""

    path: Path
    rule: str
    """The device cgroup rule, such as "c 10:229 rwm"."""
    target: str = ""
    """The path in the container, if it differs from the path on the host."""
    open: bool = False
    """Whether all users in the container can access the device, regardless of its mode on the host."""

    @property
    def number(self) -> str:
        """The device's type and numbers, such as "c 10:229"."""
        return self.rule.rpartition(" ")[0]

    @property
    def file_name(self) -> str:
        """A name for a copy of the device file that is unique among a container's devices."""
        return str(self.path).strip("/").replace("/", "-")


class HostFile(msgspec.Struct, frozen=True, omit_defaults=True):
    """A host file or directory that is mounted in the container."""

    path: Path
    target: str
    writable: bool = False


class Edits(msgspec.Struct, frozen=True):
    """The device files, mounts and environment variables that a device adds to a container."""

    devices: tuple[Device, ...] = ()
    files: tuple[HostFile, ...] = ()
    env: tuple[tuple[str, str], ...] = ()
    missing: tuple[str, ...] = ()
    """The device files and libraries that the device needs and the host lacks."""
    omitted: tuple[str, ...] = ()
    """All files that would be mounted if the host had them."""

    @property
    def device_paths(self) -> frozenset[str]:
        """The host paths of the device files, including the missing ones."""
        missing = (path for path in self.missing if not is_library(path))
        return frozenset((*(str(device.path) for device in self.devices), *missing))

    def __add__(self, other: Edits) -> Edits:
        return Edits(
            tuple(dict.fromkeys((*self.devices, *other.devices))),
            tuple(dict.fromkeys((*self.files, *other.files))),
            tuple({**dict(self.env), **dict(other.env)}.items()),
            tuple(dict.fromkeys((*self.missing, *other.missing))),
            tuple(dict.fromkeys((*self.omitted, *other.omitted))),
        )


class Origin(msgspec.Struct, frozen=True, order=True):
    """The spec that defines a device. A greater origin describes a more recent state of the host."""

    directory_index: int
    modified_ns: int
    lists_all: bool


class DeviceKind(msgspec.Struct, frozen=True):
    """The devices of one vendor and class, such as nvidia.com/gpu."""

    devices: Mapping[str, Edits] = msgspec.field(default_factory=dict)
    common: Mapping[str, Edits] = msgspec.field(default_factory=dict)
    """By device, the general edits of the one spec that defines it. Those of an overridden spec do not apply."""
    origins: Mapping[str, Origin] = msgspec.field(default_factory=dict)
    files: Mapping[str, frozenset[str]] = msgspec.field(default_factory=dict)
    """By device, the host files that identify it."""

    def edits_of(self, device: str) -> Edits:
        return self.common[device] + self.devices[device]

    def names_of(self, device: str) -> list[str]:
        """Return all names of a device, such as its index and its UUID. Those from the most recent spec come first."""
        names = [name for name, files in self.files.items() if files == self.files[device]]
        names.sort(key=lambda name: (name == ALL_DEVICES, len(name), name))
        return sorted(names, key=self.origins.__getitem__, reverse=True)

    def individual_devices(self) -> list[str]:
        """Return one name for each individual device.

        Toolkits list each device both by index and by UUID, and also add an entry for all devices together.
        """
        names = {self.names_of(name)[0] for name, files in self.files.items() if files}
        current = [name for name in names if not any(self._replaces(other, name) for other in names)]
        single = (name for name in current if not any(self._contains(name, other) for other in current))
        return sorted(single, key=_natural_sort_key)

    def _contains(self, group: str, device: str) -> bool:
        group_files = self.files[group]
        files = self.files[device]
        return files < group_files or whole_device(files) < whole_device(group_files)

    def _replaces(self, device: str, other: str) -> bool:
        """Return whether `device` shows that the GPU of `other` has since been divided differently with MIG."""
        files = self.files[device]
        other_files = self.files[other]
        if device == other or whole_device(files) != whole_device(other_files):
            return False
        origin = self.origins[device]
        other_origin = self.origins[other]
        if not is_slice(other_files):
            return origin >= other_origin
        return origin > other_origin and (origin.lists_all or not is_slice(files))


def _natural_sort_key(name: str) -> list[tuple[int, str]]:
    """Return a sort key that compares numbers numerically, so that 10 sorts after 9."""
    parts = re.split(r"(\d+)", name)
    return [(int(part), "") if part.isdigit() else (-1, part) for part in parts]


def read_kinds(directories: Sequence[Path] = SPEC_DIRECTORIES) -> dict[str, DeviceKind]:
    """Return all device kinds that are specified on this host. Unreadable files are logged and skipped."""
    kinds: dict[str, DeviceKind] = {}
    for path in spec_files(directories):
        skipped: set[str] = set()
        try:
            name, kind = _kind(path, directories.index(path.parent), skipped)
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
            log.warning("cannot read a CDI file", path=str(path), why=f"{error}")
            continue
        if skipped:
            log.warning("parts of a CDI spec are not applied", path=str(path), skipped="; ".join(sorted(skipped)))
        existing = kinds.get(name, DeviceKind())
        kinds[name] = DeviceKind(
            {**existing.devices, **kind.devices},
            {**existing.common, **kind.common},
            {**existing.origins, **kind.origins},
            {**existing.files, **kind.files},
        )
    return kinds


def spec_files(directories: Sequence[Path]) -> list[Path]:
    """Return the CDI specs in these directories, in order of increasing precedence."""
    paths = [path for directory in directories for path in sorted(directory.glob("*"))]
    return [path for path in paths if path.suffix.lower() in SUFFIXES]


def _load_spec(path: Path) -> Any:
    if path.suffix not in SUFFIXES:  # Earlier releases skipped such a file, so reading it could change the devices.
        raise ValueError(f"the extension must be in lower case; rename the file to {path.stem}{path.suffix.lower()}")
    if path.stat().st_size > FILE_BYTES_MAX:
        raise ValueError(f"the file is larger than {FILE_BYTES_MAX >> 20} MiB")
    if path.stat().st_uid != 0 and os.geteuid() == 0:
        raise ValueError("the file is not owned by root")
    text = decode_text(path.read_bytes())
    if path.suffix == ".json":
        return parse_json(text)
    try:
        return yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise ValueError(str(error)) from None


def _kind(path: Path, directory_index: int, skipped: set[str]) -> tuple[str, DeviceKind]:
    """Return the name and devices of a spec. Edits that cannot be applied are described in `skipped`."""
    document = _load_spec(path)
    if not isinstance(document, dict) or not document.keys() >= {"kind", "devices"}:
        raise ValueError("the file lacks the field `kind` or `devices`; generate it again")
    name = document["kind"]
    if re.fullmatch(KIND, name, re.ASCII) is None:
        raise ValueError(f"invalid kind {name!r}")
    common = _edits(document.get("containerEdits") or {}, (), skipped)
    devices = {
        str(device["name"]): _edits(device.get("containerEdits") or {}, common.files, skipped)
        for device in document["devices"]
    }
    origin = Origin(directory_index, path.stat().st_mtime_ns, ALL_DEVICES in devices)
    files = {device: identifying(edits.device_paths) for device, edits in devices.items()}
    return name, DeviceKind(devices, dict.fromkeys(devices, common), dict.fromkeys(devices, origin), files)


def _edits(table: Mapping[str, Any], common: Sequence[HostFile], skipped: set[str]) -> Edits:
    variables = (variable.partition("=") for variable in table.get("env") or ())
    files = tuple(_files(table.get("mounts") or (), skipped))
    links = dict(_requested_links(table.get("hooks") or (), skipped))
    skipped.update(f"{key} is not supported" for key in table.keys() - KNOWN_EDITS if table[key])
    nodes = {
        devicenode.get("hostPath") or devicenode["path"]: _device(devicenode)
        for devicenode in table.get("deviceNodes") or ()
    }
    omitted = tuple(mount["hostPath"] for mount in table.get("mounts") or () if not os.path.exists(mount["hostPath"]))
    libraries = (path for path in omitted if is_library(path) and not named(OPTIONAL_LIBRARY, [path]))
    missing = [path for path, device in nodes.items() if device is None and path not in OPTIONAL_DEVICES]
    return Edits(
        tuple(filter(None, nodes.values())),
        (*files, *_linked_files(links, (*common, *files), skipped)),
        tuple((name, value) for name, _, value in variables),
        (*missing, *libraries),
        omitted,
    )


def _requested_links(hooks: Sequence[Mapping[str, Any]], skipped: set[str]) -> Iterator[tuple[str, str]]:
    """Yield the path and the absolute target of each link that a hook would create in the container."""
    for hook in hooks:
        program, *arguments = hook.get("args") or (hook["path"],)
        # The toolkit's hooks are called as `nvidia-cdi-hook NAME` or `nvidia-ctk hook NAME`.
        name = next((argument for argument in arguments if argument != "hook"), "")
        if name == SYMLINK_HOOK:
            for argument in arguments:
                if "::" not in argument:
                    continue
                target, _, link = argument.removeprefix("--link=").partition("::")
                yield os.path.normpath(link), os.path.normpath(os.path.join(os.path.dirname(link), target))
        elif name not in COVERED_HOOKS:
            command = f"{program} {name}".strip()
            skipped.add(f"the hook {command} is not run")


def _linked_files(links: Mapping[str, str], mounted: Sequence[HostFile], skipped: set[str]) -> Iterator[HostFile]:
    """Yield a mount for each link that leads to a mounted file, directly or through other links."""
    sources = {os.path.normpath(file.target): file.path for file in mounted}
    for link in links:
        if link in sources:
            continue
        target = link
        for _ in links:  # bounded, because links may form a cycle
            if target not in sources:
                target = links.get(target, target)
        if target in sources and os.path.isabs(link):
            yield HostFile(sources[target], link)
        else:
            skipped.add(f"the link {link} does not lead to a mounted file")


def _device(node: Mapping[str, Any]) -> Device | None:
    return device_file(node.get("hostPath") or node["path"], node["path"], node.get("permissions") or "rw")


def device_file(path: str, target: str = "", access: str = "rw") -> Device | None:
    """Return the `Device` for a host path. Return None if the path is missing or not a device."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    if stat.S_ISBLK(status.st_mode):
        letter = "b"
    elif stat.S_ISCHR(status.st_mode):
        letter = "c"
    else:
        return None
    permissions = "".join(permission for permission in "rwm" if permission in access)
    rule = f"{letter} {os.major(status.st_rdev)}:{os.minor(status.st_rdev)} {permissions}"
    return Device(Path(path), rule, target or path, open=True)


def _files(mounts: Sequence[Mapping[str, Any]], skipped: set[str]) -> Iterator[HostFile]:
    """Yield the bind mounts. A library is also mounted under the names of its symlinks, which programs load it by."""
    for mount in mounts:
        path = mount["hostPath"]
        target = mount["containerPath"]
        if (mount.get("type") or "bind") not in ("bind", "none"):
            skipped.add(f"{target} is not a bind mount")
            continue
        if not os.path.exists(path):
            skipped.add(f"{path} does not exist")
            continue
        options = mount.get("options") or ("ro",)
        yield HostFile(Path(path), target, writable="ro" not in options and not is_library(path))
        if is_library(path):
            yield from (HostFile(Path(path), os.path.join(os.path.dirname(target), name)) for name in _links_to(path))


def is_library(path: str) -> bool:
    return re.search(r"\.so(\.[^/]*)?$", path) is not None


def _links_to(path: str) -> list[str]:
    directory = os.path.dirname(path)
    stem = os.path.basename(path).partition(".so")[0]
    links = (entry for entry in os.scandir(directory) if entry.name.startswith(f"{stem}.so") and entry.is_symlink())
    return sorted(entry.name for entry in links if os.path.realpath(entry.path) == os.path.realpath(path))
