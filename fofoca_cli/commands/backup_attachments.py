"""Add a cluster's images and the files that its workloads need to the backup of its state."""

from collections.abc import Iterator
from typing import BinaryIO

lazy from msgspec.structs import replace

from fofoca.errors import ClientError
from fofoca.routes import API
from fofoca_cli.progress import with_progress
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.features.backup import archive, stored_data
from node.features.backup.archive import Archive, BackupError, ClusterBackup, Recipient
from node.features.backup.missing import archives_of, find_needs
from node.features.backup.summary import summarize
from node.images.names import IMAGE_NAMES, NamedImage
from scheduler.model.formatting import abbreviate_list

TIMEOUT_S = 3600.0
NAMES_SHOWN_MAX = 5
ADVICE = "Nothing was written. Start the host that stores it, remove it or its workload, or add --partial to omit it."


def with_attachments(state: BinaryIO, passphrase: str, recipient: Recipient, *, partial: bool) -> Iterator[bytes]:
    """Yield the pieces of the complete backup, given the file that an agent has sent.

    Raises CommandError if an image or a file cannot be read, unless `partial`, and BackupError if `state` is damaged.
    """
    state.seek(0)
    contents = archive.decrypt(state, passphrase)
    state.seek(0)
    fields = {}
    if contents.image_names is None:
        contents = _with_images(contents)
        absent = set(contents.images) - {record.name for record in contents.image_names or ()}
        if absent and not partial:
            raise CommandError(f"Cannot back up the image {min(absent)}: no reachable node has it. {ADVICE}")
        fields = {name: getattr(contents, name) for name in ("image_names", "summary")}
    needed = stored_data.needed(contents, summarize(contents))
    if not needed:
        yield from stored_data.chunks_of(state)
        return
    writer = archive.Writer(recipient)
    yield from writer.rewrite(state, passphrase, fields)
    agents = connect.agents()
    # Files come first, because they are smaller and more likely to be missing.
    for number, item in enumerate(sorted(needed, key=lambda item: (item.is_image, item)), 1):
        request = API.get_image_export(item.digest) if item.is_image else API.get_file(item.digest, owner=item.owner)
        label = f"Downloading images and files ({number} of {len(needed)}): "
        try:
            yield from writer.attach(item, with_progress(agents.get_stream(request, TIMEOUT_S), label))
        except (ClientError, BackupError) as error:
            if not partial:
                raise CommandError(f"Cannot back up {_describe(item, contents)}. {error} {ADVICE}") from None
    yield writer.finish()


def _with_images(contents: ClusterBackup) -> ClusterBackup:
    """Add the descriptions of the images, which an agent does not send before it has been upgraded."""
    entries = [
        NamedImage(name, image["digest"], version=1, size_bytes=image["size_bytes"])
        for image in connect.agents().list_images().json()
        if (name := f"{image['name']}:{image['tag']}") in contents.images
    ]
    needs = find_needs(list(contents.ledgers.values()), contents.unix_s, {entry.digest for entry in entries})
    summary = replace(summarize(contents), needs=needs)
    return replace(contents, image_names=tuple(map(IMAGE_NAMES.record, entries)), summary=summary)


def _describe(item: Archive, contents: ClusterBackup) -> str:
    names = stored_data.image_names(contents).get(item)
    if names:
        return f"the image {names[0].name}"
    labels = dict.fromkeys(needs.label for needs in summarize(contents).needs if item in archives_of(needs))
    return f"{'an image' if item.is_image else 'the files'} of {abbreviate_list(list(labels), NAMES_SHOWN_MAX)}"
