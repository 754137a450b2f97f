"""Translate the mounts of a Docker Compose service: volumes, tmpfs, configs and secrets."""

import os
import posixpath
import re
import stat
import zlib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from fofoca.content_syntax import STORED
from fofoca.local_system import has_drive, linux_path
from fofoca_cli.compose.keys import check_declaration
from fofoca_cli.compose.values import ComposeFieldError, ComposeFile, Table, interpolate, list_of, parse_bool, table_of
from scheduler.model.instance_volumes import LIFETIME
from scheduler.model.spec.files import SECRETS_TARGET, USER_ID_MAX

INLINE_BYTES_MAX = 32 << 10
"""A mounted file up to this size is stored in the service, as a config."""
TMPFS_SIZE = "64M"
"""The size of a tmpfs for which the file specifies none."""
_VOLUME_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}")
_HONOURED_OPTIONS = ("ro", "rw", "private", "rprivate", "")
_LEFT_OUT_OPTIONS = ("z", "Z", "nocopy", "cached", "delegated", "consistent")

_ACCESS_KEYS = ("uid", "gid", "mode")


class Mount(NamedTuple):
    """One item of a service's `volumes`, in either syntax."""

    kind: str
    source: str
    """A volume's key or a local path. It is empty for an anonymous volume."""
    target: str
    options: list[str]
    settings: Table
    """The table `volume`, `bind` or `tmpfs` of the long syntax."""

    @property
    def read_only(self) -> bool:
        return "ro" in self.options

    @property
    def destination(self) -> str:
        """Return the target and mode as `--volume` takes them."""
        return f"{self.target}:ro" if self.read_only else self.target


def declaration(section: str, name: str, file: ComposeFile) -> Table:
    """Return a checked entry of the top-level volumes, networks, secrets or configs. Raises ComposeFieldError."""
    table = table_of(interpolate((file.document.get(section) or {}).get(name) or {}, file.variables))
    check_declaration(section, name, table, file)
    return table


def volumes(value: Any, file: ComposeFile) -> Table:
    """Translate a service's mounts. An anonymous volume becomes a volume that only this service uses."""
    options: dict[str, list[str]] = defaultdict(list)
    mounts = [_mount(entry) for entry in list_of(value)]
    mounted_prefixes = tuple(f"{mount.target}/" for mount in mounts if mount.source)
    for mount in mounts:
        _check_options(mount, file)
        if mount.kind == "tmpfs":
            pairs = [("tmpfs", f"{mount.target}:{mount.settings.get('size') or TMPFS_SIZE}")]
        elif mount.kind == "bind":
            pairs = list(_bind(mount, file))
        elif mount.source:
            pairs = list(_named_volume(mount, file))
        elif mount.target.startswith(mounted_prefixes) or _has_one_instance(file):
            pairs = [("volume", f"{_private_volume_name(file.service, mount.target)}:{mount.destination}")]
        else:
            pairs = [("instance-volume", mount.target)]
            if mount.read_only:
                file.ignored.append(f"read-only access to {mount.target}")
            file.warnings.append(f"each instance has its own anonymous volume {mount.target}. {LIFETIME}.")
        for option, text in pairs:
            options[option].append(text)
    return dict(options)


def disposable_volumes(file: ComposeFile, project: str) -> Iterator[str]:
    """Yield the user volumes that `down --volumes` deletes: all but external volumes and copies of local paths."""
    keys = set(file.document.get("volumes") or ())
    for service, fields in file.services.items():
        for mount in map(_mount, fields.get("volumes", ())):
            if mount.kind == "volume" and mount.source:
                keys.add(mount.source.partition("/")[0])
            elif mount.kind == "volume":
                yield f"{project}_{_private_volume_name(service, mount.target)}"
    for key in keys:
        declared = declaration("volumes", key, file)
        if not is_external(declared):
            yield str(declared.get("name") or f"{project}_{key}")


def is_external(declared: Table) -> bool:
    external = declared.get("external") or "false"
    return isinstance(external, dict) or parse_bool(external)


def resource_name(key: str, declared: Table) -> str:
    external = declared.get("external")
    older_name = external.get("name") if isinstance(external, dict) else None  # Compose 2 had `external: {name: x}`
    return str(older_name or declared.get("name") or key)


def _has_one_instance(file: ComposeFile) -> bool:
    service = file.declared
    deploy = service["deploy"] if isinstance(service.get("deploy"), dict) else {}
    replicas = interpolate(deploy.get("replicas") or service.get("scale") or "1", file.variables)
    return str(replicas) in ("0", "1") and deploy.get("mode") != "global"


def _check_options(mount: Mount, file: ComposeFile) -> None:
    for option in mount.options:
        if option in _LEFT_OUT_OPTIONS:
            file.ignored.append(f"the option {option} of {mount.target}")
        elif option not in _HONOURED_OPTIONS:
            raise ComposeFieldError(f"{mount.target}: The mount option {option!r} is not supported. Use ro or rw.")
    if mount.kind == "tmpfs" and (mount.read_only or mount.source):
        raise ComposeFieldError(f"{mount.target}: A tmpfs cannot be read-only or have a source.")
    if mount.settings.get("subpath") and not mount.source:
        raise ComposeFieldError(f"{mount.target}: volume.subpath needs a named volume as its source.")


def _named_volume(mount: Mount, file: ComposeFile) -> Iterator[tuple[str, str]]:
    """Yield the options for a named volume. The deploy looks up one that has `name` or `external`."""
    key, slash, _ = mount.source.partition("/")
    declared = declaration("volumes", key, file)
    if (declared.get("driver") or "local") != "local":
        raise ComposeFieldError(f"volumes.{key}.driver: {declared['driver']!r} is not supported. Use local.")
    external = is_external(declared)
    if external or declared.get("name"):
        name = resource_name(key, declared)
        if _VOLUME_NAME.fullmatch(name) is None:
            raise ComposeFieldError(
                f"volumes.{key}.name: {name!r} is not valid. Use up to 100 letters, digits, periods, underscores or "
                "hyphens."
            )
        yield "named-volume", f"{key}={name}{':external' if external else ''}"
    subpath = posixpath.normpath(str(mount.settings.get("subpath") or "."))
    if subpath.split("/")[0] in ("", "..") or ":" in subpath or (slash and subpath != "."):
        raise ComposeFieldError(
            f"{mount.target}: volume.subpath: {subpath!r} is not valid. Use a path inside the volume."
        )
    source = mount.source if subpath == "." else f"{mount.source}/{subpath}"
    yield "volume", f"{source}:{mount.destination}"


def _bind(mount: Mount, file: ComposeFile) -> Iterator[tuple[str, str]]:
    """Yield the options for a local path.

    A small file becomes a config, and a read-only part of the project is uploaded. Anything else becomes a volume.
    """
    source = mount.source
    target = mount.target
    local_path = _local_path(mount, file)
    if source.endswith(".sock") or local_path.is_socket():
        raise ComposeFieldError(
            f"Cannot mount the local socket {source}, because the service can run on any node. "
            "Remove the mount if the service works without it."
        )
    if not parse_bool(mount.settings.get("create_host_path", "true")) and not local_path.exists():
        raise ComposeFieldError(f"{source} does not exist, and bind.create_host_path is false")
    if local_path.is_file() and local_path.stat().st_size <= INLINE_BYTES_MAX:
        if not mount.read_only:
            file.ignored.append(f"write access to {target}")
        yield "config", f"{target}=@{local_path}"
        return
    in_project = not linux_path(source).startswith(("/", "~"))
    if in_project and _is_content(mount, file):
        yield "content", f"{target}={local_path}"
        return
    if in_project and not file.copy_directories and _is_empty(local_path):
        file.warnings.append(f"{source} is missing or empty, so {target} is a volume on the cluster.")
    elif not file.copy_directories and not local_path.exists():
        raise ComposeFieldError(
            f"Cannot mount {source}: a service can run on any node, so it cannot use a path of a host. To get a "
            "volume on the cluster, use a volume name or a relative path such as ./data, or add --copy-folders."
        )
    elif not file.copy_directories:
        kind = f"file larger than {INLINE_BYTES_MAX >> 10} KiB" if local_path.is_file() else "directory"
        raise ComposeFieldError(
            f"Cannot mount {source}: it is a local {kind} that the nodes do not have. "
            "Add its contents to the image, or use --copy-folders to copy it into a volume."
        )
    option, name = _copy(mount, file)
    yield option, f"{name}={local_path}"
    if local_path.is_file():
        yield "volume", f"{name}/{local_path.name}:{mount.destination}"
        yield "volume-file", target
    else:
        yield "volume", f"{name}:{mount.destination}"


def _is_content(mount: Mount, file: ComposeFile) -> bool:
    """Return whether a local path never changes in the cluster, and needs no mount points inside it."""
    targets = (_mount(entry).target for entry in file.services[file.service].get("volumes", ()))
    is_nested = any(target.startswith(f"{mount.target}/") for target in targets)
    copy_option, _ = _copy(mount, file)
    is_unwritten = copy_option == "read-only-folder"
    return is_unwritten and not is_nested and _local_path(mount, file).exists()


def _is_empty(path: Path) -> bool:
    """Return whether there is nothing to copy. Docker would create a missing directory."""
    if not path.exists():
        return True
    return path.is_dir() and all(child.name in (".gitkeep", ".gitignore") for child in path.iterdir())


def _copy(mount: Mount, file: ComposeFile) -> tuple[str, str]:
    """Return the option that copies a local path, and the name of its volume.

    A path that no service can write to is copied on every deploy. Its volume has a different name from a writable
    copy, so that adding `:ro` to a mount later cannot overwrite the data that a service wrote before.
    """
    local_path = _local_path(mount, file)
    mounts = [(name, _mount(entry)) for name, service in file.services.items() for entry in service.get("volumes", ())]
    writable = [(name, other) for name, other in mounts if other.kind == "bind" and not other.read_only]
    writers = [(name, other) for name, other in writable if _local_path(other, file) == local_path]
    if not writers:
        digest = zlib.crc32(os.fsencode(posixpath.normpath(linux_path(mount.source)))) & 0xFFFFFF
        return "read-only-folder", f"{_volume_name(mount.source)[:22]}-ro-{digest:06x}".lstrip("-")
    service, writer = writers[0] if mount.read_only else (file.service, mount)
    if local_path.is_file():
        return "folder", _private_volume_name(service, writer.target)
    name = _volume_name_for_directory(writer)
    conflicts = [other.source for _, other in mounts if other.kind == "volume" and other.source == name]
    for _, other in writable:
        path = _local_path(other, file)
        if _volume_name_for_directory(other) == name and path != local_path and not path.is_file():
            conflicts.append(other.source)
    if conflicts:
        raise ComposeFieldError(f"{mount.source} and {conflicts[0]} would share the volume {name}. Rename one of them.")
    return "folder", name


def _local_path(mount: Mount, file: ComposeFile) -> Path:
    return Path(os.path.abspath(file.directory / os.path.expanduser(mount.source)))


def _volume_name_for_directory(mount: Mount) -> str:
    return _volume_name(mount.source) or "folder"


def _private_volume_name(service: str, target: str) -> str:
    """Return a volume name that is specific to one service and mount target."""
    stem, _, _ = os.path.basename(target).partition(".")
    words = _volume_name(f"{service}/{stem}")
    digest = zlib.crc32(f"{service}:{target}".encode()) & 0xFFFFFF
    return f"{words[:25]}-{digest:06x}".lstrip("-")


def _volume_name(path: str) -> str:
    """Derive a volume name from the last two words of a path, so that `./backend/src` becomes `backend-src`."""
    words = re.findall(r"[a-z0-9_]+", path.lower())
    return "-".join(words[-2:])[-32:].strip("-_")


def _mount(entry: Any) -> Mount:
    """Parse the short or the long syntax. Raises ComposeFieldError."""
    if not isinstance(entry, dict):
        drive = str(entry)[:2] if has_drive(str(entry)) and ":/" in str(entry)[2:] else ""
        source, _, rest = str(entry).removeprefix(drive).partition(":")
        source = drive + source
        target, _, options = rest.partition(":")
        if not target:
            return Mount("volume", source="", target=_strip_trailing_slash(source), options=[], settings={})
        return Mount(_kind(source), source, _strip_trailing_slash(target), options.split(","), settings={})
    source = str(entry.get("source") or "")
    target = _strip_trailing_slash(str(entry.get("target") or ""))
    kind = entry.get("type") or _kind(source)
    if kind not in ("volume", "bind", "tmpfs"):
        raise ComposeFieldError(f"{target}: type: {kind!r} is not supported. Use volume, bind or tmpfs.")
    if not target or (kind == "bind" and not source):
        raise ComposeFieldError(f"{entry!r} is not valid. Specify a {'source' if target else 'target'}.")
    for other_kind in ("volume", "bind", "tmpfs"):
        if other_kind != kind and entry.get(other_kind):
            raise ComposeFieldError(f"{target}: `{other_kind}` does not apply to a mount of type {kind}")
    settings = table_of(entry.get(kind) or {})
    mode = "ro" if parse_bool(entry.get("read_only") or "false") else "rw"
    return Mount(kind, source, target, [mode, settings.get("propagation") or ""], settings)


def _kind(source: str) -> str:
    return "bind" if linux_path(source).startswith((".", "/", "~")) else "volume"


def _strip_trailing_slash(target: str) -> str:
    """Remove trailing slashes from a path, as Docker does."""
    return target.rstrip("/") or target


def tmpfs(value: Any, file: ComposeFile) -> Table:
    mounts = []
    for entry in list_of(value):
        target, _, text = str(entry).partition(":")
        options = {}
        for option in text.split(","):
            name, _, setting = option.partition("=")
            options[name] = setting
        mounts.append(f"{target}:{options.pop('size', TMPFS_SIZE)}")
        file.ignored += [f"the option {name} of {target}" for name in options if name not in ("", "rw")]
    return {"tmpfs": mounts}


def secrets(value: Any, file: ComposeFile) -> Table:
    """Translate `secrets`. A secret with a target outside /run/secrets becomes a config, which all users can read."""
    options: dict[str, list[str]] = defaultdict(list)
    for name, target, reference in _references(value):
        key, text = _source("secrets", name, ("file", "environment"), file)
        path = file.directory / os.path.expanduser(text)
        if key == "file":
            source = f"@{path}"
        else:
            source = f"{STORED}{text}" if key == "external" else f"${text}"
        stays_secret = os.path.dirname(target) == SECRETS_TARGET and reference.keys() & _ACCESS_KEYS
        if target.startswith("/") and not stays_secret:
            options["config"].append(f"{target}={source}")
            _report_access("secrets", reference, file)
            continue
        name = os.path.basename(target) if target.startswith("/") else target or name
        is_private = key == "file" and os.path.exists(path) and not path.stat().st_mode & stat.S_IROTH
        access = _secret_access(name, reference, file, is_private=is_private)
        options["secret"].append(f"{name}={source}")
        options["secret-access"].append(f"{name}:{access}")
    return dict(options)


def _secret_access(name: str, reference: Table, file: ComposeFile, *, is_private: bool) -> str:
    """Return a secret's `UID:GID:all|owner`.

    A GID means that the group can read the secret.
    """
    uid, gid = (str(reference.get(key) or "") for key in ("uid", "gid"))
    for key, text in (("uid", uid), ("gid", gid)):
        if text and not (re.fullmatch(r"[0-9]{1,5}", text) and int(text) <= USER_ID_MAX):
            raise ComposeFieldError(f"{name}: {key}: {text!r} is not valid. Use a numeric ID up to {USER_ID_MAX}.")
    if is_private:
        default = 0o440 if gid else 0o400
    else:
        default = 0o444
    mode = _mode(reference["mode"]) if reference.get("mode") else default
    if mode not in (0o400, 0o440, 0o444):
        file.ignored.append(f"secrets.mode {mode:04o} (only 0400, 0440 and 0444 exist)")
    if mode & stat.S_IROTH:
        return f"{uid}:{gid}:all"
    if mode & stat.S_IRGRP:
        return f"{uid}:{gid or 0}:owner"
    if gid:
        file.ignored.append("secrets.gid (the mode gives the group no access)")
    return f"{uid}::owner"


def _mode(value: Any) -> int:
    """Parse a file mode. As in YAML, it is octal if it begins with 0, and decimal otherwise."""
    text = str(value)
    if match := re.fullmatch(r"0o?([0-7]{1,4})", text):
        return int(match[1], 8)
    if not re.fullmatch(r"[0-9]{1,3}", text) or int(text) > 0o777:
        raise ComposeFieldError(f"mode: {text!r} is not valid. Use an octal mode, such as 0444.")
    return int(text)


def _report_access(section: str, reference: Table, file: ComposeFile) -> None:
    """Report the owner and mode of a file that becomes a config, which is always root's and readable by all."""
    file.ignored += [f"{section}.{key}" for key in _ACCESS_KEYS if reference.get(key)]


def configs(value: Any, file: ComposeFile) -> Table:
    contents = []
    for name, target, reference in _references(value):
        _report_access("configs", reference, file)
        key, text = _source("configs", name, ("file", "content", "environment"), file)
        if key == "environment" and file.variables.get(text) is None:
            raise ComposeFieldError(f"{name}: The variable {text} is not set in the environment or in .env.")
        if key == "file":
            source = f"@{file.directory / os.path.expanduser(text)}"
        elif key == "external":
            source = f"{STORED}{text}"
        else:
            source = f"text:{text if key == 'content' else file.variables[text]}"
        contents.append(f"{target or f'/{name}'}={source}")
    return {"config": contents}


def _source(section: str, name: str, keys: tuple[str, ...], file: ComposeFile) -> tuple[str, str]:
    """Return the one key that gives a secret or config its content, and the key's value."""
    declared = declaration(section, name, file)
    given = [key for key in keys if declared.get(key) is not None]
    expected = f"Declare it in the top-level `{section}` with exactly one of {', '.join(f'`{key}`' for key in keys)}."
    if is_external(declared):
        if given:
            raise ComposeFieldError(f"{name}: It is external, so it cannot also have `{given[0]}`.")
        return "external", resource_name(name, declared)
    if len(given) != 1:
        raise ComposeFieldError(f"{name}: {expected}")
    return given[0], str(declared[given[0]])


def _references(value: Any) -> Iterator[tuple[str, str, Table]]:
    """Yield (name, target, all keys) for each secret or config. The target is "" if it is not set."""
    for reference in list_of(value):
        table = reference if isinstance(reference, dict) else {"source": reference}
        yield str(table["source"]), str(table.get("target") or ""), table
