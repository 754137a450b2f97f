"""Complete the options of a new system container from an LXC configuration, and upload its files.

The whole root file system goes into the container's volume, over an empty image. The files are therefore private to
their owner, and backups, moves and deletions include all of them.
"""

import os
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from tarfile import TarInfo
from typing import IO, Any

from fofoca.routes import API
from fofoca.warning_kinds import as_advice
from fofoca_cli import volume_transfer
from fofoca_cli.lxc_import.config_file import read_config
from fofoca_cli.lxc_import.file_owners import IdRange, ranges_on_disk, unshift
from fofoca_cli.lxc_import.mounts import Mounts
from fofoca_cli.lxc_import.translation import root_directory, translate
from fofoca_cli.lxc_import.values import Unsupported, format_bytes
from fofoca_cli.operating import evaluate, operate
from fofoca_cli.options.forms import read
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.risk_prompt import TERMINAL, print_warning
from node.base.plain_text import printable
from node.host.durable_file import read_text_or_empty
from node.images.stack import locate, real_path
from node.operations.containers import INIT, check_names
from node.operations.volumes import DeleteVolume
from node.volumes import archive_worker
from scheduler.model.formatting import abbreviate_list, format_size
from scheduler.model.options import OPTIONS
from scheduler.model.risk import Risk, RiskCode
from scheduler.model.system_container import EMPTY_IMAGE, ROOT_LAYER, root_volume_name

REQUEST_BYTES = 32 << 20
"""The reservation of a container with a memory limit, which is about what an idle one uses."""
GENERATED_FILES = ("etc/hostname", "etc/resolv.conf")
"""Fofoca generates these files unless the root has them, and the former host's name server would not respond."""


class LxcImport:
    """The import of one container. Nothing changes before `upload`. Methods raise CommandError.

    `command` and `typed` are the arguments of the command line, which override the configuration.
    """

    def __init__(
        self, name: str, config: Path, root: Path | None, command: tuple[str, ...], typed: Mapping[str, Any]
    ) -> None:
        self._name = name
        config = config / "config" if config.is_dir() else config
        typed_mounts = (
            mount for option in ("volume", "tmpfs", "config") for mount in read(option, typed[option], option)
        )
        mounts = Mounts(name, {mount["target"] for mount in typed_mounts})
        with _reading():
            self._translation = translate(read_config(config), mounts, root)
        if self._translation.invalid_user and not typed["user"]:
            raise CommandError(f"{self._translation.invalid_user} Add --user UID:GID.")
        self._sources = mounts.sources
        self._root = root or self._configured_root(config)
        self.command = command or self._translation.command
        self._translated = self._translation.options | mounts.options()
        self._is_running = _is_running(config, self._root)
        with _reading():
            self._ranges = ranges_on_disk(self._root, self._translation.id_ranges)
            self._translated["systemd"] = self._boots_systemd()
        self._choose_memory(typed)
        self.options = {**typed, "image": EMPTY_IMAGE}
        for option, value in self._translated.items():
            self.options[option] = _merge(value, typed[option])
        self._typed = typed

    def _choose_memory(self, typed: Mapping[str, Any]) -> None:
        """Reserve little memory, because an LXC limit reserves none. `--memory` alone sets both amounts, as usual.

        A policy without bursting would lower the limit to the reservation, so the whole limit is reserved there.
        """
        if typed["memory"]:
            self._translated.pop("limit_memory", None)
        elif limit := typed["limit_memory"] or self._translated.get("limit_memory"):
            limit_bytes = read("size", limit, "limit_memory")
            policies = connect.agents().list_settings_of_kind("policy").json()
            may_burst = all(policy.get("bursting", True) for policy in policies if policy["kind"] == "policy")
            self._translated["memory"] = format_bytes(min(limit_bytes, REQUEST_BYTES) if may_burst else limit_bytes)

    def _configured_root(self, config: Path) -> Path:
        line = self._translation.root
        advice = "Mount or unpack the root file system, and add --rootfs DIRECTORY."
        if line is not None and line.text.startswith("rootfs:"):
            advice = "Stop the container and run `pct mount ID`, or add --rootfs DIRECTORY."
        if line is None:
            raise CommandError(f"{config} has no lxc.rootfs.path. {advice}")
        try:
            return root_directory(line)
        except Unsupported as error:
            raise CommandError(f"{line}. Cannot read the root: {error}. {advice}") from None

    def _boots_systemd(self) -> bool:
        program = self.command[0] if self.command else INIT
        os.listdir(self._root)  # An unreadable root must not look like an empty one.
        if program.startswith("/") and locate((self._root,), program) is None:
            raise CommandError(
                f"{self._root} has no {program}. Mount the root file system (in Proxmox, with `pct mount`), or specify "
                "its directory with --rootfs. "
                "To run another program, add it after --."
            )
        return os.path.basename(real_path((self._root,), program) or "") == "systemd"

    def review(self, *, strict: bool, clean: bool) -> None:
        """Print what the configuration becomes. Refuse the import if its names are taken or it cannot fit."""
        root_volumes = [] if clean else [root_volume_name(self._name)]
        evaluate(check_names(self._name, None, [*self._sources, *root_volumes]))
        warnings = self._translation.warnings
        if not self.options["memory"]:
            default = next(option.default for option in OPTIONS if option.name == "memory")
            text = f"The configuration has no memory limit, so the default of {default} applies. Add --memory SIZE."
            warnings = [*warnings, text]
        for warning in warnings:
            print_warning(as_advice(warning))
        if strict and warnings:
            raise CommandError(f"Cannot create {self._name} with --strict, because of the warnings above.")
        if self._is_running:
            danger = "The LXC container is running, so the copy may be inconsistent."
            TERMINAL.check_risks(Risk(RiskCode.IN_USE, danger, "Stop it first."))
        self._check_size()
        print(printable(f"{self._name}: translated to {shlex.join(self._translated_words())}"), file=sys.stderr)

    def _check_size(self) -> None:
        if not self.options["root_size"]:
            return
        limit_bytes = read("size", self.options["root_size"], "root_size")
        top = os.path.realpath(self._root)
        paths = (os.path.join(parent, name) for parent, _, names in os.walk(top) for name in names)
        volumes = tuple(top + path for path in self._volumes_in_root())
        paths = (path for path in paths if not path.startswith(volumes))
        with _reading():  # As on a node, a file with several hard links counts once.
            blocks = {(file.st_dev, file.st_ino): file.st_blocks for file in map(os.lstat, paths)}
        size_bytes = 512 * sum(blocks.values())
        if size_bytes > limit_bytes > 0:
            raise CommandError(
                f"Cannot create {self._name}: {self._root} holds {format_size(size_bytes)}, and --root-size is "
                f"{format_size(limit_bytes)}. Specify a larger size."
            )

    def _volumes_in_root(self) -> tuple[str, ...]:
        """Return the prefixes of the root's files that are copied into a volume at the same path."""
        top = self._root.resolve()
        targets = self._translation.mounts.targets
        return tuple(
            f"{targets[name]}/" for name, path in self._sources.items() if str(path) == f"{top}{targets[name]}"
        )

    def _translated_words(self) -> Iterator[str]:
        for option, value in self._translated.items():
            flag = "--" + option.replace("chdir", "workdir").replace("_", "-")
            if isinstance(value, list):
                for item in value if option != "env" else ():  # Variables can contain passwords.
                    yield from (flag, item)
            elif value and not self._typed[option]:
                yield from (flag,) if value is True else (flag, str(value))

    def upload(self) -> None:
        """Copy the files into the volumes of the new container. If that fails, remove the container and the volumes."""
        try:
            _upload(self._root, root_volume_name(self._name), ROOT_LAYER, self._ranges, self._volumes_in_root())
            for volume, source in self._sources.items():
                _upload(source, volume, ".", self._ranges)
        except BaseException:
            print(f"{self._name}: removing the container, because its files are incomplete", file=sys.stderr)
            operate(API.remove_container(self._name))
            for volume in self._sources:
                evaluate(DeleteVolume(volume, quiet=True).perform({}))
            raise
        print(printable(f"{self._name}: imported {self._root}"))


def _is_running(config: Path, root: Path) -> bool:
    """Return whether LXC listens for the container's commands, or a visible process has the same root directory."""
    names = (config.resolve().parent / "command", root.resolve().parent / "command")
    sockets = read_text_or_empty(Path("/proc/net/unix"))
    if any(f" @{name}\n" in sockets for name in names):
        return True
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has exited, or belongs to another user.
            if root.samefile(process / "root"):
                return True
    return False


def _merge(translated: object, typed: Any) -> object:
    """Return an option's value. Repeatable options add up, and a typed NAME=VALUE replaces that of the same name."""
    if not isinstance(translated, list):
        return typed or translated or None
    typed_names = {item.partition("=")[0] for item in typed}
    return (*dict.fromkeys(item for item in translated if item.partition("=")[0] not in typed_names), *typed)


def _upload(
    directory: Path, volume: str, prefix: str, ranges: Sequence[IdRange], omitted: tuple[str, ...] = ()
) -> None:
    """Stream a directory into the subdirectory `prefix` of a new volume, except for the `omitted` prefixes."""
    reader, writer = os.pipe()
    with ThreadPoolExecutor(1) as threads, open(reader, "rb") as archive:
        packing = threads.submit(_pack, directory, open(writer, "wb"), prefix, ranges, omitted)  # noqa: SIM115

        def read_archive(size: int) -> bytes:
            chunk = archive.read(size)
            if len(chunk) < size and (unmapped := packing.result()):  # A failure must cancel the transfer.
                names = abbreviate_list(unmapped, 3)
                danger = f"These files have owners outside lxc.idmap, and would belong to nobody: {names}."
                TERMINAL.check_risks(Risk(RiskCode.INEXACT_COPY, danger))
            return chunk

        with volume_transfer.started(volume, None, {"kind": "import", "node": ""}) as transfer:
            transfer.send(read_archive)


def _pack(
    directory: Path, output: IO[bytes], prefix: str, ranges: Sequence[IdRange], omitted: tuple[str, ...]
) -> list[str]:
    """Write a directory as an archive, and return the files whose owners are outside the ranges."""
    top = os.path.join(os.path.realpath(directory), ".")
    unmapped = []

    def convert(entry: TarInfo) -> bool:
        path = entry.name.removeprefix(top)
        if entry.ischr() or entry.isblk() or (prefix == ROOT_LAYER and path[1:] in GENERATED_FILES):
            return False
        if path.startswith(omitted):
            return False
        if not unshift(entry, ranges):
            unmapped.append(f"{directory}{path}")
        entry.name = prefix + path
        if entry.islnk():
            entry.linkname = prefix + entry.linkname.removeprefix(top)
        return True

    with _reading(), suppress(BrokenPipeError), output:  # The reader reports why it has stopped.
        archive_worker.pack(output, top, convert)
    if archive_worker.warnings:
        raise CommandError(f"Cannot copy {directory}: its files are changing. Stop the LXC container first.")
    return unmapped


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        advice = " Run the command as root or under lxc-usernsexec." if isinstance(error, PermissionError) else ""
        raise CommandError(f"Cannot read {error.filename}: {error.strerror}.{advice}") from None
