"""Build an image from a Dockerfile, with Buildah in an ordinary job of the user.

The job gets the base images from its node's agent and imports the result there, with a credential that ends with it.
The cluster's allowed registries and the user's quota therefore apply, and no agent runs code of its own for a build.
"""

import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from fofoca.api import quoted
from fofoca.archives import pack_bytes, pack_selection
from fofoca.files import upload_archive
from fofoca_cli.buildkit_flags import for_buildah
from fofoca_cli.commands.run import follow_output
from fofoca_cli.commands.volume import volumes_by_name
from fofoca_cli.dockerfile import base_images, context_paths
from fofoca_cli.progress import transfer_progress
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.base.errors import ApiProblem
from node.base.notation.toml_files import read_text
from node.base.plain_text import printable
from scheduler.model.spec.files import BUILD_CACHE_VOLUME
from scheduler.text_encoding import BadText

DEFAULT_BUILDER = "buildah"
# Buildah does not start a build without netavark, but Debian only recommends that package.
BUILDER_OPTIONS = "--suite trixie --include buildah,netavark,curl,ca-certificates"
CPU_MILLI = 250
MEMORY_BYTES = 512 << 20
MEMORY_LIMIT_BYTES = 4 << 30
SCRIPT = r"""
set -eu
api() {
    path=$1; shift
    status=$(curl -sS --unix-socket "${FOFOCA_API#unix://}" -H "Authorization: Bearer $FOFOCA_TOKEN" \
        -o /var/tmp/response -w '%{http_code}' "$@" "http://localhost/v1/images/$path")
    [ "$status" -ge 400 ] || return 0
    printf 'error: %s\n' "$(sed -E 's/.*"detail":"(([^"\\]|\\.)*)".*/\1/' /var/tmp/response)" >&2
    exit 1
}
export BUILDAH_ISOLATION=chroot BUILDAH_FORMAT=docker
name=$1; shift
while [ "$1" != -- ]; do
    api "$2/export?format=docker"
    buildah tag "$(buildah pull -q docker-archive:/var/tmp/response | tail -n 1)" "$1"
    shift 2
done
shift
buildah bud --pull-never --iidfile /var/tmp/id -f /var/lib/build/Dockerfile --ignorefile /dev/null "$@" /var/lib/context
buildah push -q "$(cat /var/tmp/id)" docker-archive:/var/tmp/image.tar
api "$name" -T /var/tmp/image.tar
"""


class Build(NamedTuple):
    """A build. `dockerfile` is the text of a Dockerfile, or the path of one."""

    name: str
    context: Path
    dockerfile: Path | str
    arguments: Mapping[str, str] = {}
    target: str = ""
    use_cache: bool = True

    def read(self) -> tuple[str, list[str]]:
        """Return the Dockerfile and the paths of the context. Raises CommandError."""
        ignore_files = []
        if isinstance(self.dockerfile, Path):
            ignore_files.append(Path(f"{self.dockerfile}.dockerignore"))
        ignore_files += [self.context / name for name in (".containerignore", ".dockerignore")]
        path = self.dockerfile
        try:
            text = read_text(str(path)) if isinstance(path, Path) else path
            path = next((file for file in ignore_files if file.is_file()), "")
            paths = context_paths(self.context, read_text(str(path)) if path else "")
            return for_buildah(text, paths), paths
        except OSError as error:
            raise CommandError(f"Cannot build {self.name}: {error.filename}: {error.strerror}.") from None
        except BadText as error:
            raise CommandError(f"Cannot build {self.name}: {path} {error}") from None


def check_build(build: Build) -> str:
    """Raise CommandError if the cluster would refuse a build. Otherwise return the builder's image."""
    text, _ = build.read()
    if _cache_problem(build):
        build = build._replace(use_cache=False)
    settings = connect.agents().list_settings_of_kind("policy").json()
    policy = next((setting for setting in settings if setting["kind"] == "policy"), None)
    if policy is None or not policy.get("user_images_bytes_max"):
        raise CommandError(
            f"Cannot build {build.name}: users have no quota for images. Ask an operator to run `fofoca settings set "
            "policy/default user_images_max=10G nesting=everyone`, or import the image with `fofoca image import`."
        )
    builder = str(policy.get("builder_image") or DEFAULT_BUILDER)
    try:
        connect.agents().submit_job(_job(build, builder, text, []), test_only=1)
    except ApiProblem as problem:
        message = f"Cannot build {build.name}: {problem}"
        if problem.code == "unknown-image":
            message += f" Create it with `fofoca image build {builder} {BUILDER_OPTIONS}`."
        raise CommandError(message) from None
    return builder


def run_build(build: Build) -> None:
    """Build an image, and print the output on stderr. Raises CommandError if that fails."""
    if problem := _cache_problem(build):
        print(printable(f"fofoca: Building without the cache, because {problem}."), file=sys.stderr)
        build = build._replace(use_cache=False)
    agents = connect.agents()
    builder = check_build(build)
    text, paths = build.read()
    try:
        archives = {"build": pack_bytes({"Dockerfile": text.encode()}), "context": pack_selection(build.context, paths)}
    except OSError as error:
        raise CommandError(f"Cannot build {build.name}: {error.filename}: {error.strerror}.") from None
    with transfer_progress("uploading") as progress:
        digests = {name: upload_archive(agents, archive, progress, name) for name, archive in archives.items()}
    mounts = [{"digest": digest, "target": f"/var/lib/{name}"} for name, digest in digests.items()]
    accepted = agents.submit_job(_job(build, builder, text, mounts), attached=1).json()
    print(printable(f"fofoca: Building {build.name} in job {accepted['id']}."), file=sys.stderr, flush=True)
    exit_code = follow_output(accepted, quiet=False, stdout_fd=2)
    if exit_code != 0:
        raise CommandError(f"Cannot build {build.name}. See `fofoca logs {accepted['id']}`.", TASK_FAILED)


def _cache_problem(build: Build) -> str:
    """Return why the build's job could not start on the node of its cache, or ""."""
    volume = volumes_by_name(None).get(BUILD_CACHE_VOLUME) if build.use_cache else None
    if volume is None:
        return ""
    node = volume["node"]
    if volume.get("lost") or volume.get("missing"):
        return f"it was lost on {node}. To start a new one, run `fofoca volume rm --lost {BUILD_CACHE_VOLUME}`"
    if volume.get("unreachable"):
        return f"its node, {node}, is unreachable"
    if not connect.agents().get_node(node).json()["accepting"]:
        return f"its node, {node}, accepts no tasks"
    return ""


def _machine(build: Build, dockerfile: str) -> str:
    """Return the architecture to build on if the base images depend on it, or else ""."""
    if base_images(dockerfile, build.arguments, "x86_64") == base_images(dockerfile, build.arguments, "armv7l"):
        return ""
    nodes = [node for node in connect.agents().list_nodes().json() if node["labels"].get("arch")]
    if not nodes:
        raise CommandError(f"Cannot build {build.name}: no node has reported its architecture yet. Try again later.")
    cache = volumes_by_name(None).get(BUILD_CACHE_VOLUME) if build.use_cache else None
    cache_node = cache["node"] if cache else ""
    chosen = max(nodes, key=lambda node: (node["name"] == cache_node, node["accepting"]))
    return chosen["labels"]["arch"]


def _job(build: Build, builder: str, dockerfile: str, contents: list[dict[str, str]]) -> dict[str, Any]:
    machine = _machine(build, dockerfile)
    bases = base_images(dockerfile, build.arguments, machine)
    words = [quoted(build.name, ":")]
    for base in bases:
        words += [_local_name(base), quoted(base, ":@")]
    words.append("--")
    words += [f"--build-arg={name}={value}" for name, value in build.arguments.items()]
    # Buildah finds an image by its registry's digest only if it has pulled the image itself.
    words += [f"--build-context={base}=container-image://{_local_name(base)}" for base in bases if "@" in base]
    if build.target:
        words.append(f"--target={build.target}")
    cache = []
    if build.use_cache:
        words.append("--layers")
        cache.append({"name": "own", "folder": BUILD_CACHE_VOLUME, "target": "/var/lib/containers"})
    return {
        "name": f"build-{re.sub(r'[^A-Za-z0-9_.-]', '-', build.name)[:50]}",
        "image": builder,
        "argv": ["sh", "-c", SCRIPT, "sh", *words],
        "constraints": [f"arch={machine}"] if machine else [],
        "cpu_milli": CPU_MILLI,
        "memory_bytes": MEMORY_BYTES,
        "limit": {"memory_bytes": MEMORY_LIMIT_BYTES},
        "security": {"nesting": True, "api_access": True, "user": "0"},
        "files": {"volumes": cache, "contents": contents},
    }


def _local_name(reference: str) -> str:
    name, _, digest = reference.partition("@sha256:")
    return f"localhost/pinned:{digest}" if digest else name
