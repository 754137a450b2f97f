"""Convert the `KEY: VALUE` lines of a Proxmox VE container (pct.conf) into the LXC keys that Proxmox would generate.

A setting without such a key gets the prefix `proxmox.`. Each line keeps its text, so that warnings quote the original.
"""

import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from fofoca_cli.lxc_import.line import Line
from fofoca_cli.support.exit_codes import CommandError

MEMORY_MIB = 512
"""Proxmox's default memory limit."""
KEYS = {
    "arch": "arch",
    "hostname": "uts.name",
    "entrypoint": "init.cmd",
    "onboot": "start.auto",
    "startup": "start.order",
    "hookscript": "hook.pre-start",
    "console": "console.path",
    "cmode": "console.mode",
    "tty": "tty.max",
}
_SETTING = re.compile(r"([a-z][a-z_]*?)(\d*):\s*(.*)")
_SECTION = re.compile(r"\[[\w:-]+\]")
_VIRTUAL_MACHINE = re.compile(r"(scsi|virtio|sata|ide|smbios)\d+:")


def convert(lines: Sequence[Line]) -> list[Line]:
    """Return the lines with LXC's keys. Raises CommandError for a virtual machine."""
    sections = [index for index, line in enumerate(lines) if _SECTION.fullmatch(line.text)]
    current = lines[: min(sections, default=len(lines))]
    settings = [(line, match) for line in current if (match := _SETTING.fullmatch(line.text))]
    if not settings:
        return list(lines)
    if any(_VIRTUAL_MACHINE.match(line.text) for line in current):
        raise CommandError(f"{lines[0].path} describes a virtual machine. Only containers can be imported.")
    converted = []
    if root := next((line for line, match in settings if match[1] == "rootfs"), None):
        converted.append(root._replace(key="cgroup2.memory.max", value=f"{MEMORY_MIB}M"))
        converted.append(root._replace(key="net.0.type", value="empty"))
    for line, match in settings:
        converted += (line._replace(key=key, value=value) for key, value in _keys(line, *match.groups()))
    # Proxmox writes the lxc.* lines last, so they override its own settings.
    converted += (line for line in current if not _SETTING.fullmatch(line.text))
    return converted + [lines[index]._replace(key="proxmox.section", value=lines[index].text) for index in sections]


def _keys(line: Line, name: str, number: str, value: str) -> Iterator[tuple[str, str]]:
    if name != "entrypoint" and value.startswith('"') and value.endswith('"'):
        value = value[1:-1]
    if name in ("memory", "swap"):
        yield f"cgroup2.memory.{'max' if name == 'memory' else 'swap.max'}", f"{value}M" if value.isdecimal() else value
    elif name == "cpuunits":  # The default was 1024 before Proxmox VE 7, and is now 100.
        yield "cgroup.cpu.shares" if re.fullmatch(r"[5-9]\d\d|\d{4,}", value) else "cgroup2.cpu.weight", value
    elif name == "env":
        yield from (("environment", variable) for variable in value.split("\0"))
    elif name == "net" and number:
        yield f"net.{number}.type", "veth"
        if number == "0":
            yield "net.0.link", value
    elif name == "rootfs":
        options = properties(value)
        yield "proxmox.rootfs", value
        yield "rootfs.path", options["volume"] if options["volume"].startswith("/") else str(_mounted_root(line.path))
    else:
        yield KEYS.get(name, f"proxmox.{name}{number}"), value


def properties(text: str) -> dict[str, str]:
    """Parse a list such as `local:vm-100-disk-1,mp=/data,ro=1`. The item without a name is the volume."""
    items = (item.strip().partition("=") for item in text.split(","))
    return {"volume": ""} | {name if equals else "volume": value if equals else name for name, equals, value in items}


def mount_options(text: str, applied: Sequence[str]) -> list[str]:
    """Return the mount options of a disk, and its properties other than the volume, `ro` and those in `applied`."""
    found = properties(text)
    options = found.pop("mountoptions", "").split(";")
    return [f"{name}={value}" for name, value in found.items() if name not in ("volume", "ro", *applied)] + options


def _mounted_root(config: Path) -> Path:
    """Return the root of the extracted backup that contains `config`, or the directory that `pct mount` uses."""
    config = config.absolute()
    if config.match("etc/vzdump/pct.conf"):
        return config.parents[2]
    return Path("/var/lib/lxc", config.stem, "rootfs")
