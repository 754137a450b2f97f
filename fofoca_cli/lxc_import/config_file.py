"""Read an LXC or Proxmox configuration and its includes. The keys of LXC 1 and 2 get their current names."""

import re
from collections.abc import Iterator
from pathlib import Path

from fofoca_cli.lxc_import import proxmox
from fofoca_cli.lxc_import.line import Line
from fofoca_cli.support.exit_codes import CommandError
from scheduler.text_encoding import BadText, decode_text

BYTES_MAX = 1 << 20
FILES_MAX = 100
STOCK_DIRECTORIES = ("/usr/share/lxc/config", "/usr/local/share/lxc/config")
"""The defaults that LXC ships. They are not read, because the host that runs the command may not have them."""
FORMER_KEYS = {
    "utsname": "uts.name",
    "rootfs": "rootfs.path",
    "mount": "mount.fstab",
    "id_map": "idmap",
    "haltsignal": "signal.halt",
    "init_cmd": "init.cmd",
    "init_uid": "init.uid",
    "init_gid": "init.gid",
    "environment.runtime": "environment",
    "aa_profile": "apparmor.profile",
}
_LINE = re.compile(r"lxc\.([\w.-]+)\s*[=:]\s*(.*)")
_NETWORK = re.compile(r"net(?:work)?(?:\.(\d{1,4}))?\.(.+)")


def read_config(path: Path) -> list[Line]:
    """Return the lines of a configuration in the order in which LXC applies them. Raises CommandError.

    An fstab file becomes `mount.entry` lines. An `include` line remains only if it refers to LXC's defaults.
    """
    lines = list(_Reader().config(path))
    if not any(line.key and not line.key.startswith("proxmox.") for line in lines):
        raise CommandError(
            f"{path} is not an LXC configuration: it has no line such as lxc.KEY = VALUE or rootfs: VOLUME."
        )
    return lines


class _Reader:
    def __init__(self) -> None:
        self._file_count = 0
        self._bytes_left = BYTES_MAX
        self._interface = -1
        """The number of the current interface in LXC 1, where each `lxc.network.type` begins another."""

    def config(self, path: Path, source: Line | None = None) -> Iterator[Line]:
        lines = [self._parse(line) for line in self._lines(path, source)]
        for line in proxmox.convert(lines) if source is None else lines:
            if line.key == "include" and line.value and not line.value.startswith(STOCK_DIRECTORIES):
                included = locate(line)
                for file in sorted(included.glob("*.conf")) if included.is_dir() else [included]:
                    yield from self.config(file, line)
            elif line.key == "mount.fstab" and line.value:
                for entry in self._lines(locate(line), line):
                    yield entry._replace(key="mount.entry", value=entry.text)
            else:
                yield line

    def _lines(self, path: Path, source: Line | None) -> list[Line]:
        """Return a file's lines without comments. `source` is the line that refers to the file."""
        failure = f"Cannot read {path}" + (f" (from {source})" if source else "")
        try:
            with path.open("rb") as file:
                content = file.read(self._bytes_left + 1)
        except OSError as error:
            raise CommandError(f"{failure}: {error.strerror}.") from None
        self._bytes_left -= len(content)
        self._file_count += 1
        if self._bytes_left < 0 or self._file_count > FILES_MAX:
            limits = f"a configuration can have {FILES_MAX} files and 1 MiB, and must not include itself"
            raise CommandError(f"{failure}: {limits}.")
        try:
            texts = map(str.strip, decode_text(content).split("\n"))
        except BadText as error:
            raise CommandError(f"{failure}: {error}.") from None
        return [Line(path, number, text) for number, text in enumerate(texts, 1) if text and not text.startswith("#")]

    def _parse(self, line: Line) -> Line:
        match = _LINE.fullmatch(line.text)
        if match is None:
            return line
        key, value = match.groups()
        if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'":
            value = value[1:-1]
        return line._replace(key=self._current_key(key), value=value)

    def _current_key(self, key: str) -> str:
        if network := _NETWORK.fullmatch(key):
            number, name = network.groups()
            if number is None and name == "type":
                self._interface += 1
            return f"net.{int(number or max(0, self._interface))}.{name}"
        if key in ("net", "network"):
            self._interface = -1
            return "net"
        key = re.sub(r"^limit\.", "prlimit.", key)
        return FORMER_KEYS.get(key, key)


def locate(line: Line, value: str | None = None) -> Path:
    """Return the path in a line. If the container's directory was copied from its host, return the path in the copy."""
    path = line.path.parent / (value or line.value)
    beside = line.path.parent / path.name
    return beside if not path.exists() and beside.exists() and beside != line.path else path
