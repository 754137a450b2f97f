"""Prepares the volumes of a Compose service for `fofoca service deploy`: finds named volumes, and copies folders."""

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fofoca.archives import Archive, pack_path
from fofoca_cli.commands.volume import copy_into_volume, volume_nodes
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError

OWN = "own"
"""The same as `scheduler.model.spec.files.OWN`, whose import would slow down every `fofoca service` command."""


class Location(NamedTuple):
    """The `name` and `folder` by which the API addresses a volume."""

    name: str
    folder: str


def locate(named: Iterable[str], project: str, owner: str | None) -> dict[str, tuple[Location, str]]:
    """Find the volumes that a Compose file declares with `name` or `external`, and change nothing.

    Each item of `named` is `KEY=NAME` or `KEY=NAME:external`. The result has a location and a warning, which may be
    empty, for each key. Raises CommandError if an external volume does not exist.
    """
    declared = [declaration.partition("=") for declaration in named]
    if not declared:
        return {}
    own_volumes = volume_nodes(owner)
    nodes = connect.agents().list_nodes().json()
    offered: set[str] = set()
    for node in nodes:
        labels = node.get("labels") or {}
        offered.update(labels.get("volumes", "").split(","))
        offered.update(labels.get("volumes-unavailable", "").split(","))
    offered.discard(OWN)
    locations = {}
    for key, _, text in declared:
        name, _, external = text.partition(":")
        # Earlier releases ignored `name` and `external`, so a service that they deployed has its data here.
        former = _in_project(project, key)
        has_former = former != name and former in own_volumes
        warning = ""
        location = Location(name, "") if name in offered else Location(OWN, name)
        if name in offered or name in own_volumes:
            if has_former:
                warning = f"volumes.{key} is the volume {name}. The data in the volume {former} is not used."
        elif has_former:
            location = Location(OWN, former)
            warning = (
                f"volumes.{key}: there is no volume {name}, so the service keeps its data in the volume {former}. To "
                f"move the data, stop the service, export the volume {former} and import it as {name}."
            )
        elif external:
            raise CommandError(
                f"volumes.{key} is external, but there is no volume {name}. Create it with `fofoca volume import "
                f"{name}`, or remove `external` to start with an empty volume."
            )
        locations[key] = location, warning
    return locations


def use_named_volumes(body: dict[str, Any], named: Sequence[str], project: str, owner: str | None) -> None:
    """Point the mounts in a request at the volumes that the Compose file names. Raises CommandError."""
    locations = locate(named, project, owner)
    for _, warning in locations.values():
        if warning:
            print(f"fofoca: {warning}", file=sys.stderr)
    for mount in _mounts(body):
        if mount["name"] in locations:
            location, _ = locations[mount["name"]]
            mount["name"] = location.name
            if folder := "/".join(filter(None, (location.folder, mount.get("folder")))):
                mount["folder"] = folder
    external_names = set()
    for declaration in named:
        key, _, _ = declaration.partition("=")
        location, _ = locations[key]
        if declaration.endswith(":external") and location.name == OWN:
            external_names.add(location.folder)
    if external_names:
        body.setdefault("files", {})["external_volumes"] = sorted(external_names)


def add_contents(body: dict[str, Any], contents: Sequence[str]) -> dict[str, Archive]:
    """Mount local paths, each given as `TARGET=PATH`, by content. Return the archives to upload, by path."""
    archives = {}
    for assignment in contents:
        target, _, text = assignment.partition("=")
        path = Path(text)
        name = "" if path.is_dir() else path.name
        try:
            archives[text] = pack_path(name or ".", path.parent if name else path)
        except OSError as error:
            raise CommandError(f"Cannot read {error.filename or path}: {error.strerror}.") from None
        mount = {"digest": archives[text].digest, "target": target, "file": name}
        body.setdefault("files", {}).setdefault("contents", []).append(mount)
    return archives


def copy_folders(
    body: dict[str, Any],
    once: Sequence[str],
    always: Sequence[str],
    project: str,
    validate: Callable[[], object] | None,
    planned: Mapping[str, str],
) -> None:
    """Copy local folders, each given as `VOLUME=PATH`, into the volumes of a service.

    The volumes in `once` are writable, so they are filled only when they are created. No service writes to those in
    `always`. `validate` runs first, because a deploy that is then refused would leave an outdated copy behind.
    `planned` has the nodes that were chosen for new volumes.
    """
    copies = []
    for assignment in dict.fromkeys((*once, *always)):
        name, _, path = assignment.partition("=")
        if path and Path(path).exists():
            refresh = assignment in always
            copies.append((_in_project(project, name), path, refresh))
    if not copies:
        return
    existing = volume_nodes()
    if validate is not None:
        validate()
    used = [_own_name(mount, project) for mount in _mounts(body)]
    for name, path, refresh in copies:
        if name in existing and not refresh:
            print(
                f"fofoca: {path} is not copied, because the volume {name} exists and services may have written to it. "
                f"To replace its files, pipe a tar archive into `fofoca volume import --overwrite {name}`.",
                file=sys.stderr,
            )
            continue
        nodes = {**planned, **volume_nodes()}  # all volumes of a service must be on one node
        node = next((nodes[volume] for volume in (name, *used) if volume in nodes), "")
        copy_into_volume(name, Path(path), node, is_new=name not in existing)


def _mounts(body: dict[str, Any]) -> list[dict[str, Any]]:
    return list(body.get("files", {}).get("volumes", ()))


def _own_name(mount: dict[str, Any], project: str) -> str:
    if mount["name"] == OWN:
        return str(mount.get("folder", "")).partition("/")[0]
    return _in_project(project, mount["name"])


def _in_project(project: str, name: str) -> str:
    return f"{project}_{name}" if project else name
