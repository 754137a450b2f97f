"""Copy the images of a cluster to a directory for `fofoca cluster backup`, and `fofoca image restore` them."""

from __future__ import annotations

import json
from collections.abc import Collection
from pathlib import Path

import click

from fofoca.routes import API
from node.cli import output
from node.cli.bulk import for_each
from node.cli.progress import with_progress
from node.command_support import connect
from node.command_support.exit_codes import CommandError

INDEX = "images.json"
"""The digest of each image by name. Its content is in `HEX.tar`."""
TIMEOUT_S = 3600.0


def _archive(directory: Path, digest: str) -> Path:
    return directory / f"{Path(digest.removeprefix('sha256:')).name}.tar"


def save_images(directory: Path, imported: Collection[str]) -> None:
    """Export the imported images and those without a name, except those that `directory` already has."""
    agents = connect.agents()
    digests = {}
    for image in agents.list_images().json():
        if not image["name"]:  # Earlier versions of services can need it.
            digests[f"restored:{image['digest'].removeprefix('sha256:')[:12]}"] = image["digest"]
        elif (name := f"{image['name']}:{image['tag']}") in imported:
            digests[name] = image["digest"]
    if missing := sorted(set(imported) - digests.keys()):
        raise CommandError(
            f"Cannot save the image {missing[0]}: no reachable node has it. The backup file is complete."
        )
    directory.mkdir(mode=0o700, exist_ok=True)
    for digest in dict.fromkeys(digests.values()):
        if _archive(directory, digest).exists():
            continue
        chunks = agents.get_stream(API.get_image_export(digest), TIMEOUT_S)
        output.write_atomically(_archive(directory, digest), with_progress(chunks), 0o600)
    output.write_atomically(directory / INDEX, [json.dumps(digests, indent=1).encode()], 0o600)


@click.command("restore", short_help="Import the images of a cluster backup.")
@click.argument("directory", type=click.Path(exists=True, file_okay=False, path_type=Path))
@connect.connection_options
def restore(directory: Path) -> None:
    """Import the images that `fofoca cluster backup --images DIRECTORY` has saved. Existing names are unchanged."""
    from node.images import upload

    try:
        digests = {name: str(digest) for name, digest in json.loads((directory / INDEX).read_bytes()).items()}
    except (OSError, ValueError, AttributeError) as error:
        raise CommandError(f"Cannot read {directory / INDEX}: {error}. Name the directory of --images.") from None
    agents = connect.agents()
    existing = {f"{image['name']}:{image['tag']}": image["digest"] for image in agents.list_images().json()}

    def restore_one(name: str) -> None:
        # A new cluster can have made its own image of that name, and the workloads refer to the digest.
        digest = digests[name]
        archive = _archive(directory, digest)
        is_name_taken = existing.get(name, digest) != digest
        target = f"restored:{archive.stem[:12]}" if is_name_taken else name
        if existing.get(target) is not None:
            return
        chunks = with_progress(upload.read(archive))
        if agents.put_stream(API.put_image(target), chunks, TIMEOUT_S).json()["digest"] != digest:
            raise CommandError(f"The archive of {name} is damaged. Remove the image with `fofoca image rm {target}`.")
        if target == name:
            print(f"{name}: restored")
        else:
            print(f"{name}: restored as {target}, because the name is taken")

    for_each(list(digests), restore_one)
