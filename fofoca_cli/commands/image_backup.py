"""`fofoca image restore`: import the directory of images that belongs to a backup of release 0.10 or older."""

import json
from pathlib import Path

import click

from fofoca.routes import API
from fofoca_cli.bulk import for_each
from fofoca_cli.progress import with_progress
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
lazy from node.images import upload

INDEX = "images.json"
"""The digest of each image by name. Its content is in `HEX.tar`."""
TIMEOUT_S = 3600.0


def _archive(directory: Path, digest: str) -> Path:
    return directory / f"{Path(digest.removeprefix('sha256:')).name}.tar"


@click.command("restore", short_help="Import the images of a backup of release 0.10 or older.")
@click.argument("directory", type=click.Path(exists=True, file_okay=False, path_type=Path))
@connect.connection_options
def restore(directory: Path) -> None:
    """Import the images that `fofoca cluster backup --images DIRECTORY` of release 0.10 or older has saved.

    Existing names are unchanged. Newer backups contain their images, and `fofoca cluster restore` imports them.
    """
    try:
        digests = {name: str(digest) for name, digest in json.loads((directory / INDEX).read_bytes()).items()}
    except (OSError, ValueError, AttributeError) as error:
        raise CommandError(f"Cannot read {directory / INDEX}: {error}. Only older backups need this command.") from None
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
