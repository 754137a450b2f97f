"""`fofoca image`: import, pull, build, list and remove images."""

import json
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
lazy from tempfile import TemporaryDirectory

import click

from fofoca.documents import BuildRequestBody, ImageCopyDocument, ImageDocument, PruneDocument
from fofoca.local_system import require_linux
from fofoca.routes import API
from fofoca.transport.agents import Agents, iter_lines
from fofoca_cli import output as show
from fofoca_cli.names import IMAGE
from fofoca_cli.progress import with_progress
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.base.notation.quantities import parse_duration
from node.base.plain_text import printable
lazy from fofoca_cli.image_build import Build, run_build
lazy from fofoca_cli.options.environment import variables
lazy from node.images import upload
lazy from node.images.busybox import build_busybox_rootfs

IMPORT_TIMEOUT_S = 600.0  # the node needs time to extract and sync a large image
PULL_TIMEOUT_S = 6 * 3600.0
DONE_PERCENT = 100
USERS_SHOWN_MAX = 10
DIGEST_SHOWN = len("sha256:") + 12


@click.group()
def image() -> None:
    """Manage images. An image is a root file system named NAME or NAME:TAG. Nodes fetch images from each other."""


@image.command("import", short_help="Import a directory or an archive as an image.")
@click.argument("name", type=IMAGE, metavar="NAME[:TAG]")
@click.argument("path", metavar="SOURCE", type=click.Path(path_type=Path))
@show.json_option(lambda image: _print_stored(image))
@connect.connection_options
def import_image(name: str, path: Path) -> ImageDocument:
    """Import an image, and print its name, digest and size.

    SOURCE is a root file system (a directory, or a tar from `docker export`), an OCI layout (a directory or a tar), or
    an archive from `docker save`. Use `-` for standard input. A tar can be uncompressed, or compressed with gz, bz2, xz
    or zstd.

    The command, environment, user, working directory and stop signal of an OCI or Docker image become the defaults for
    jobs that use it.
    """
    chunks = upload.read(path)
    return _print_notes(
        connect.agents().put_stream(API.put_image(name), with_progress(chunks), IMPORT_TIMEOUT_S).json()
    )


@image.command("pull", short_help="Pull an image from a registry.")
@click.argument("name", metavar="NAME[:TAG][@DIGEST]")
@show.json_option(lambda image: _print_stored(image))
@connect.connection_options
def pull(name: str) -> ImageDocument:
    """Pull an image from an allowed registry, and print its name, digest and size.

    Jobs and services pull their images automatically. Use this command to download one ahead of time.
    """
    chunks = connect.agents().post_stream(API.pull_image(name), PULL_TIMEOUT_S)
    return _follow_steps(chunks, "pull", name)


@image.command("busybox", short_help="Create a small image from this host's busybox.")
@show.json_option(lambda image: _print_stored(image))
@connect.connection_options
def make_busybox() -> ImageDocument:
    """Create the image `busybox` from this host's static busybox. It contains a shell and basic tools in 3 MB."""
    return _print_notes(import_busybox(connect.agents()))


def import_busybox(agents: Agents) -> ImageDocument:
    """Import the host's static busybox as an image. Raises HostError if the host has none."""
    require_linux("`fofoca image busybox`")
    with TemporaryDirectory(prefix="fofoca-busybox.") as directory:
        root = Path(directory) / "root"
        build_busybox_rootfs(root)
        stored: ImageDocument = agents.put_stream(API.put_image("busybox"), upload.read(root), IMPORT_TIMEOUT_S).json()
        return stored


def _print_notes(image: ImageDocument) -> ImageDocument:
    """Print notes on stderr about anything that the import changed or skipped, and return `image`."""
    for note in image.get("notes", ()):
        print(f"note: {printable(note)}", file=sys.stderr)
    return image


def _print_stored(image: ImageDocument) -> None:
    size = show.size(image["size_bytes"])
    print(f"{_reference(image)}  {image['digest']}  {size}", flush=True)
    if size.isdigit():  # scripts parse the line above, so it has no unit
        print(f"note: {size} is the image's size in bytes", file=sys.stderr)


@image.command("build", short_help="Build an image from a Dockerfile or from Debian packages.")
@click.argument("name", type=IMAGE, metavar="NAME[:TAG]")
@click.argument("context", required=False, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--file", "-f", type=click.Path(path_type=Path), help="Dockerfile.  [default: Dockerfile in CONTEXT]")
@click.option("--build-arg", "arguments", multiple=True, metavar="NAME[=VALUE]", help="Set an ARG of the Dockerfile.")
@click.option("--target", default="", metavar="STAGE", help="Build this stage of the Dockerfile.")
@click.option("--no-cache", is_flag=True, help="Do not use the cached layers in your volume build-cache.")
@click.option("--suite", metavar="NAME", help="Install this release of Debian or Ubuntu instead, such as bookworm.")
@click.option("--include", multiple=True, metavar="PACKAGE,...", help="Packages to install. Can be repeated.")
@click.option(
    "--variant", metavar="NAME", help="Base package set: essential, apt, minbase or standard.  [default: minbase]"
)
@show.json_option(_print_stored)
@connect.connection_options
def build(name: str, suite: str | None, include: tuple[str, ...], variant: str | None, **given: Any) -> ImageDocument:
    """Build an image. Progress is printed on stderr.

    A Dockerfile is built by Buildah in a job, from the directory CONTEXT or the current one, and the image belongs to
    you. With --suite, an administrator builds a shared image with mmdebstrap on the node that they connect to.

    \b
    fofoca image build shop -f Dockerfile
    fofoca image build web:1 --suite bookworm --include nginx-light,ca-certificates
    """
    has_conflict = any(given.values()) if suite else bool(include or variant)
    if has_conflict:
        raise click.UsageError("Use either --suite with --include and --variant, or the options for a Dockerfile.")
    if suite:
        return _build_suite(name, suite, include, variant)
    context = given["context"] or Path()
    file = given["file"] or context / "Dockerfile"
    arguments = variables((), given["arguments"])
    run_build(Build(name, context, file, arguments, given["target"], not given["no_cache"]))
    return connect.agents().get_image(name).json()[0]


def _build_suite(name: str, suite: str, include: tuple[str, ...], variant: str | None) -> ImageDocument:
    packages = [package for package_list in include for package in package_list.split(",") if package]
    body: BuildRequestBody = {"suite": suite, "include": packages}
    if variant:
        body["variant"] = variant
    chunks = connect.agents().post_stream(API.build_image(name, body), IMPORT_TIMEOUT_S)
    return _follow_steps(chunks, "build", name)


def _follow_steps(chunks: Iterator[bytes], verb: str, name: str) -> ImageDocument:
    """Print the progress of a build or a pull, and return the image."""
    for line in map(json.loads, iter_lines(chunks)):
        if "progress" in line:
            print(printable(line["progress"]), file=sys.stderr, flush=True)
        elif "problem" in line:
            raise CommandError(f"Cannot {verb} {name}: {line['problem'].get('detail')}", TASK_FAILED)
        else:
            return _print_notes(line["image"])
    raise CommandError(f"Cannot {verb} {name}: the node closed the connection before the {verb} finished.", TASK_FAILED)


def _reference(image: ImageDocument) -> str:
    return f"{image['name']}:{image['tag']}" if image["name"] else "(no name)"


def _age(image: ImageDocument) -> str:
    times = [copy["imported_unix_s"] for copy in image["copies"] if copy["percent"] == DONE_PERCENT]
    return show.age(min(times)) if times else "-"


def _format_copy(copy: ImageCopyDocument) -> str:
    if copy["percent"] == DONE_PERCENT:
        return str(copy["node"])
    return f"{copy['node']} (fetching {copy['percent']} %)"


print_images = show.Table[ImageDocument](
    IMAGE=_reference,
    DIGEST=lambda image: image["digest"][:DIGEST_SHOWN],
    SIZE=lambda image: show.size(image["size_bytes"]),
    AGE=_age,
    USES=lambda image: sum(copy["uses"] for copy in image["copies"]),
    NODES=lambda image: ", ".join(map(_format_copy, image["copies"])),
)


@image.command("show", short_help="Show an image's copies, users and configuration.")
@click.argument("name", type=IMAGE, metavar="NAME[:TAG]|DIGEST")
@show.json_option(lambda images: _print_image(images))
@connect.connection_options
def show_image(name: str) -> list[ImageDocument]:
    """Show an image's size and run configuration, the nodes that have it, and the tasks that use it."""
    return connect.agents().get_image(name).json()


def _print_image(images: list[ImageDocument]) -> None:
    for image in images:
        print(f"{_reference(image)}  {image['digest']}  {show.size(image['size_bytes'])}")
    for key, value in images[0]["config"].items():
        print(f"  {printable(key)}: {printable(_format_config_value(value))}")
    show.print_table(
        ["NODE", "STATE", "AGE", "LAST USED", "USED BY"], [_copy_row(copy) for copy in images[0]["copies"]]
    )


def _copy_row(copy: ImageCopyDocument) -> list[str]:
    if copy["percent"] < DONE_PERCENT:
        return [copy["node"], f"fetching {copy['percent']} %", "-", "-", ""]
    users = copy["used_by"][:USERS_SHOWN_MAX]
    if copy["uses"] > USERS_SHOWN_MAX:
        users.append("...")
    origin = "fetched" if copy["fetched"] else "imported here"
    return [
        copy["node"],
        origin,
        show.age(copy["imported_unix_s"]),
        show.age(copy["last_used_unix_s"]),
        ", ".join(users),
    ]


def _format_config_value(value: Any) -> str:
    if not isinstance(value, list):
        return str(value)
    words = []
    for element in value:
        if isinstance(element, list):
            words.append("=".join(element))
        else:
            words.append(shlex.quote(element))
    return " ".join(words)


@image.command("ls", short_help="List the cluster's images.")
@show.json_option(print_images)
@connect.connection_options
def list_images() -> list[ImageDocument]:
    """List the cluster's images and the nodes that have them."""
    return show.note_absent(connect.agents().list_images())


@image.command("rm", short_help="Remove images from the cluster.")
@click.argument("names", nargs=-1, required=True, type=IMAGE, metavar="NAME[:TAG]...")
@connect.connection_options
def remove(names: tuple[str, ...]) -> None:
    """Remove images. Running tasks can use a removed image until they finish."""
    agents = connect.agents()
    for name in names:
        agents.remove_image(name)


@image.command("prune", short_help="Remove unused images.")
@click.option(
    "--unused-for",
    metavar="TIME",
    default="0s",
    help="Remove only images that have been unused for this long, such as 12h or 7d.",
)
@click.option(
    "--keep-last", type=click.IntRange(1), metavar="N", help="Also remove all but the newest N tags of each name."
)
@click.option("--dry-run", is_flag=True, help="Show what would be removed, without removing it.")
@show.json_option(lambda removed: _print_removed(removed))
@connect.connection_options
def prune(unused_for: str, keep_last: int | None, dry_run: bool) -> PruneDocument:
    """Remove unused images from all nodes: images without a name, and copies that also exist on another node.

    Layers that were cached from registries are removed too.
    With --keep-last, the older tags of each name are also removed, unless a task uses them.
    """
    unused_for_s = int(parse_duration(unused_for, "unused-for"))
    query = {"unused_for_s": unused_for_s, "keep_last": keep_last or 0}
    removed = show.note_absent(connect.agents().prune_images(**query, dry_run="yes" if dry_run else "no"))
    total = show.size(sum(copy["size_bytes"] for copy in removed["copies"]))
    print(f"{total} {'would be' if dry_run else 'was'} freed.", file=sys.stderr)
    return removed


def _print_removed(removed: PruneDocument) -> None:
    for name in removed["names"]:
        print(name)
    for copy in removed["copies"]:
        print(f"{copy['digest'][:DIGEST_SHOWN]} on {copy['node']}  {show.size(copy['size_bytes'])}")


@image.command("export", short_help="Export an image as a tar archive.")
@click.argument("name", type=IMAGE, metavar="NAME[:TAG]")
@click.option(
    "--output", "-o", type=click.Path(path_type=Path), metavar="FILE", help="Output file. [default: standard output]"
)
@click.option("--docker", is_flag=True, help="Write an archive for `docker load`, which includes the configuration.")
@connect.connection_options
def export(name: str, output: Path | None, docker: bool) -> None:
    """Export an image's root file system as a tar archive. For an image without a name, pass sha256:DIGEST."""
    if output is None and sys.stdout.isatty():
        raise CommandError("Cannot write an archive to a terminal. Use --output FILE or a pipe.")
    chunks = connect.agents().get_stream(
        API.get_image_export(name, format="docker" if docker else None), IMPORT_TIMEOUT_S
    )
    if output is None:
        for chunk in with_progress(chunks):
            sys.stdout.buffer.write(chunk)
        sys.stdout.buffer.flush()
        return
    show.write_atomically(output, with_progress(chunks))
