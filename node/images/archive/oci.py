"""Read the layer list and run configuration of image archives in OCI and Docker formats.

Three formats are supported: an OCI image layout (see "OCI Image Layout", "Image Manifest" and "Image Configuration" in
the image specification), the manifest.json of `docker save`, and the manifest.json of skopeo's `dir:`. Each file is
verified against the digest and size in the file that references it. The content of layers is verified against the
configuration's `diff_ids` during unpacking.
"""

import json
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import msgspec

from node.images.archive import platforms
from node.images.archive.image_archive import DOCKER_MANIFEST, OCI_INDEX, OCI_MARK, ArchiveFile, ArchiveFiles
from node.images.archive.platforms import Platform
from node.images.config import ImageConfig, validate_config
from node.images.errors import ArchiveError
from node.images.reference import is_digest
from scheduler.model.spec.files import PATH_LENGTH_MAX
from scheduler.model.spec.health import COUNT_MAX, PERIOD_S_MAX, PERIOD_S_MIN, Health, OnUnhealthy

VOLUMES_MAX = 16
"""Changing this number would change the digests of images with more volumes."""
LAYERS_MAX = 256
INDEX_DEPTH_MAX = 3

_NAMED_BY_DIGEST = re.compile(r"(?:blobs/sha256/|sha256:)?([0-9a-f]{64})(\.json)?")
_INDEX_TYPES = (".index.v1+json", ".manifest.list.v2+json")
_IMAGE_TYPES = (*_INDEX_TYPES, ".image.manifest.v1+json", ".distribution.manifest.v2+json")
_OPTIONAL_SCALARS = ("mediaType", "architecture", "os", "variant", "Interval", "Timeout", "StartPeriod", "Retries")
_CONFIGURATION_TYPES = ("image.config.v1+json", "container.image.v1+json")
_NAMES = ("io.containerd.image.name", "org.opencontainers.image.ref.name")

_Files = tuple[ArchiveFile, Sequence[ArchiveFile]]
"""An image's configuration file and its layer files, lowest layer first."""


class Descriptor(msgspec.Struct, frozen=True, rename="camel"):
    """An OCI content descriptor, which references a blob by its digest."""

    digest: str
    size: int
    media_type: str = ""
    platform: Platform | None = None
    annotations: dict[str, str] | None = None

    @property
    def is_image(self) -> bool:
        """Whether this can be a manifest or an index. The specification requires ignoring other entries of an index."""
        return not self.media_type or self.media_type.endswith(_IMAGE_TYPES)

    @property
    def image_name(self) -> str:
        """The image's name from the annotations, or "" if there is none."""
        annotations = self.annotations or {}
        for key in _NAMES:
            if key in annotations:
                return annotations[key]
        return ""


class _Index(msgspec.Struct, frozen=True):
    manifests: list[Descriptor] | None


class _Manifest(msgspec.Struct, frozen=True):
    config: Descriptor
    layers: list[Descriptor] | None


class ManifestOrIndex(msgspec.Struct, frozen=True):
    """A document from a registry or skopeo: either an image manifest or a multi-platform index."""

    config: Descriptor | None = None
    layers: list[Descriptor] | None = None
    manifests: list[Descriptor] | None = None


DOCKER_HEALTH_DEFAULTS = Health(interval_s=30.0, timeout_s=30.0, start_period_s=0.0, unhealthy=OnUnhealthy.REPORT)
"""Docker's defaults for health check settings that an image omits."""


class _Healthcheck(msgspec.Struct, frozen=True, rename="pascal"):
    """Docker's health check configuration. Durations are in nanoseconds, and 0 selects Docker's default."""

    test: list[str] | None = None
    interval: int = 0
    timeout: int = 0
    start_period: int = 0
    retries: int = 0


class _RunConfig(msgspec.Struct, frozen=True, rename="pascal"):
    entrypoint: list[str] | str | None = None
    cmd: list[str] | str | None = None
    env: list[str] | None = None
    user: str | None = None
    working_dir: str | None = None
    stop_signal: str | None = None
    volumes: dict[str, object] | None = None
    healthcheck: _Healthcheck | None = None
    shell: list[str] | None = None


class _RootFs(msgspec.Struct, frozen=True):
    diff_ids: list[str] | None = None


class _Configuration(msgspec.Struct, frozen=True):
    rootfs: _RootFs
    config: _RunConfig | None = None
    architecture: str = ""
    os: str = ""
    variant: str = ""

    @property
    def platform(self) -> Platform:
        return Platform(self.architecture, self.os, self.variant)


class _DockerImage(msgspec.Struct, frozen=True, rename="pascal"):
    config: str
    layers: list[str] | None = None
    repo_tags: list[str] | None = None


class Layer(msgspec.Struct, frozen=True):
    """A layer's tar file, which may be compressed, and the digest of its uncompressed content."""

    file: ArchiveFile
    content_digest: str


class ImagePlan(msgspec.Struct, frozen=True):
    """The layers to unpack, lowest first, and the image's run configuration."""

    layers: tuple[Layer, ...]
    config: ImageConfig
    stop_signal: str = ""
    """The stop signal as written in the image's configuration."""
    volumes: tuple[str, ...] = ()


class _ArchivedImage(msgspec.Struct, frozen=True):
    """An image in the archive, for one platform."""

    image: str
    """An identifier that all platforms of the same image share."""
    name: str
    platform: Platform
    files: Callable[[], _Files]
    """Returns the image's files. Raises ArchiveError if the archive lacks them."""


def read_manifest(file: ArchiveFile) -> ManifestOrIndex:
    return _decode(file, ManifestOrIndex)


def select_manifest(manifests: Sequence[Descriptor]) -> Descriptor:
    """Return the manifest of an index that best matches this host. The first one wins a tie.

    A manifest without a platform is used only if no other one matches. Raises ArchiveError if none matches.
    """
    manifests = [descriptor for descriptor in manifests if descriptor.is_image]
    ranked = []
    for descriptor in manifests:
        rank = platforms.rank(descriptor.platform or Platform())
        if rank is not None:
            preference = (descriptor.platform is None, rank)
            ranked.append((preference, descriptor))
    if not ranked:
        available = ", ".join(sorted({str(descriptor.platform) for descriptor in manifests}))[:200]
        raise ArchiveError(
            f"The image is not available for {platforms.host_platform()}. Available platforms: {available or 'none'}."
        )
    _, best = min(ranked, key=lambda pair: pair[0])
    return best


def read_image_plan(archive: ArchiveFiles) -> ImagePlan | None:
    """Return the plan for the archive's only image for this host's platform.

    Returns None if the files are not an image archive. Raises ArchiveError if the archive is invalid.
    """
    if OCI_INDEX in archive and (OCI_MARK in archive or archive.has_blobs):
        index = _decode(archive.get(OCI_INDEX), _Index)
        image = _select_image(list(_images_in_layout(archive, index)))
        return make_plan(*image.files())
    if DOCKER_MANIFEST in archive and (
        archive.has_blobs or not archive.has_unrelated_files or _has_image_manifest(archive)
    ):
        image = _select_image(list(_images_in_manifest(archive)))
        return make_plan(*image.files())
    if archive.has_blobs:
        raise ArchiveError(
            "The archive contains image blobs but neither manifest.json nor index.json. "
            "Export the whole image, for example with `docker save`."
        )
    return None


def _select_image(images: Sequence[_ArchivedImage]) -> _ArchivedImage:
    """Return the image that best matches this host. The first one wins a tie."""
    ranks = ((platforms.rank(image.platform), image) for image in images)
    ranked = [(rank, image) for rank, image in ranks if rank is not None]
    count = len({archived.image for _, archived in ranked})
    if count != 1:
        if ranked:
            names = list(dict.fromkeys(archived.name for _, archived in ranked if archived.name))
        else:
            names = sorted({str(image.platform) for image in images} - {""})
        name_list = f" ({', '.join(names[:8])[:200]})" if names else ""
        raise ArchiveError(
            f"The archive contains {count} images for {platforms.host_platform()}{name_list}. "
            "Export exactly one image, by name and tag."
        )
    _, best = min(ranked, key=lambda pair: pair[0])
    return best


def _images_in_layout(archive: ArchiveFiles, index: _Index) -> Iterator[_ArchivedImage]:
    """Yield the images of an OCI layout. The blobs for other platforms may be missing."""
    for top, descriptor in _flatten_index(archive, index):
        platform = descriptor.platform
        if platform is None:
            manifest = _decode(_blob(archive, descriptor), _Manifest)
            kind = manifest.config.media_type
            if kind and not kind.endswith(_CONFIGURATION_TYPES):
                continue  # a signature or a bill of materials
            platform = _decode(_blob(archive, manifest.config), _Configuration).platform
        yield _ArchivedImage(
            image=top.image_name or ("" if top.platform else top.digest),
            name=top.image_name,
            platform=platform,
            files=partial(_files_of, archive, descriptor),
        )


def _flatten_index(archive: ArchiveFiles, index: _Index) -> list[tuple[Descriptor, Descriptor]]:
    """Return the manifests that an index lists directly or through nested indexes, each with its top-level entry."""
    manifests: list[tuple[Descriptor, Descriptor]] = []
    seen: set[str] = set()
    level = [(descriptor, descriptor) for descriptor in index.manifests or ()]
    for _ in range(INDEX_DEPTH_MAX + 1):
        next_level: list[tuple[Descriptor, Descriptor]] = []
        for top, descriptor in level:
            if descriptor.digest in seen:
                continue
            seen.add(descriptor.digest)
            if _is_index(archive, descriptor):
                next_level += [(top, inner) for inner in _decode(_blob(archive, descriptor), _Index).manifests or ()]
            else:
                manifests.append((top, descriptor))
        level = next_level
    if level:
        raise ArchiveError(f"The image's indexes are nested more than {INDEX_DEPTH_MAX} levels deep.")
    return [(top, descriptor) for top, descriptor in manifests if descriptor.is_image] or manifests


def _is_index(archive: ArchiveFiles, descriptor: Descriptor) -> bool:
    """Return whether a descriptor references an index, judging by its media type or else by the content."""
    if descriptor.media_type or descriptor.platform is not None:
        return descriptor.media_type.endswith(_INDEX_TYPES)
    return read_manifest(_blob(archive, descriptor)).manifests is not None


def _files_of(archive: ArchiveFiles, descriptor: Descriptor) -> _Files:
    return _files(archive, _decode(_blob(archive, descriptor), _Manifest))


def _files(archive: ArchiveFiles, manifest: _Manifest) -> _Files:
    return _blob(archive, manifest.config), [_blob(archive, layer) for layer in manifest.layers or ()]


def _blob(archive: ArchiveFiles, descriptor: Descriptor) -> ArchiveFile:
    if not is_digest(descriptor.digest):
        raise ArchiveError(
            f"The digest {descriptor.digest[:80]!r} is not supported. "
            "Only sha256 with 64 hexadecimal digits is accepted."
        )
    name = descriptor.digest.removeprefix("sha256:")
    file = archive.get(f"blobs/sha256/{name}", name, f"{name}.manifest.json")
    _verify_digest(file, descriptor.digest)
    if file.size_bytes != descriptor.size:
        raise ArchiveError(f"{file.name} has {file.size_bytes} bytes, but its descriptor specifies {descriptor.size}.")
    return file


def _verify_digest(file: ArchiveFile, digest: str) -> None:
    if file.digest != digest:
        raise ArchiveError(f"{file.name} has the digest {file.digest}, but {digest} was expected.")


def _has_image_manifest(archive: ArchiveFiles) -> bool:
    """Return whether manifest.json describes an image. Many unrelated archives contain a file of that name."""
    try:
        manifest = _manifest(archive)
    except ArchiveError:
        return False
    if isinstance(manifest, ManifestOrIndex):
        return bool(manifest.config or manifest.manifests)
    return bool(manifest)


def _manifest(archive: ArchiveFiles) -> list[_DockerImage] | ManifestOrIndex:
    kind: Any = list[_DockerImage] | ManifestOrIndex
    manifest: list[_DockerImage] | ManifestOrIndex = _decode(archive.get(DOCKER_MANIFEST), kind)
    return manifest


def _images_in_manifest(archive: ArchiveFiles) -> Iterator[_ArchivedImage]:
    """Yield the images listed in the manifest.json of `docker save` or of skopeo's `dir:`."""
    manifest = _manifest(archive)
    if isinstance(manifest, list):
        for image in manifest:
            config = archive.get(image.config)
            layers = [archive.get(name) for name in image.layers or ()]
            digest_match = _NAMED_BY_DIGEST.fullmatch(config.name)
            if digest_match:  # layers are verified during unpacking
                _verify_digest(config, f"sha256:{digest_match[1]}")
            first_tag = image.repo_tags[0] if image.repo_tags else ""
            yield _docker_image(config.digest, first_tag, (config, layers))
    elif manifest.config:
        yield _docker_image(manifest.config.digest, "", _files(archive, _Manifest(manifest.config, manifest.layers)))
    else:
        yield from _images_in_layout(archive, _Index(manifest.manifests))


def _docker_image(image: str, name: str, files: _Files) -> _ArchivedImage:
    config_file, _ = files
    return _ArchivedImage(image, name, _decode(config_file, _Configuration).platform, lambda: files)


def make_plan(config_file: ArchiveFile, layers: Sequence[ArchiveFile]) -> ImagePlan:
    configuration = _decode(config_file, _Configuration)
    if platforms.rank(configuration.platform) is None:
        raise ArchiveError(
            f"The image is built for {configuration.platform}, but this node runs {platforms.host_platform()}."
        )
    digests = configuration.rootfs.diff_ids or ()
    if not 1 <= len(layers) <= LAYERS_MAX or len(layers) != len(digests):
        raise ArchiveError(
            f"The image has {len(layers)} layers and {len(digests)} layer digests. "
            f"It must have 1 to {LAYERS_MAX} layers and one digest for each."
        )
    if not all(is_digest(digest) for digest in digests):
        raise ArchiveError("The image's configuration contains a layer digest that is not a sha256 digest.")
    run = configuration.config or _RunConfig()
    pairs = zip(layers, digests, strict=True)
    return ImagePlan(tuple(Layer(*pair) for pair in pairs), _config(run), run.stop_signal or "", _volumes(run))


def _config(run: _RunConfig) -> ImageConfig:
    return validate_config(
        ImageConfig(
            entrypoint=_as_arguments(run.entrypoint),
            cmd=_as_arguments(run.cmd),
            env=tuple(_variables(run.env or ())),
            user=_user(run.user or ""),
            workdir=_workdir(run.working_dir or ""),
        ).with_health(_health(run.healthcheck or _Healthcheck(), run.shell or ["/bin/sh", "-c"]))
    )


def declared_volumes(config_file: ArchiveFile) -> tuple[str, ...]:
    """Return the `VOLUME` paths in an image's configuration. Raises ArchiveError if it is invalid."""
    return _volumes(_decode(config_file, _Configuration).config or _RunConfig())


def _volumes(run: _RunConfig) -> tuple[str, ...]:
    """Return the paths of the image's `VOLUME` instructions, up to `VOLUMES_MAX`."""
    paths = {posixpath.normpath(f"/{path.lstrip('/')}")[:PATH_LENGTH_MAX] for path in run.volumes or ()}
    return tuple(sorted(paths - {"/"})[:VOLUMES_MAX])


def _health(healthcheck: _Healthcheck, shell: list[str]) -> Health | None:
    """Convert a Docker health check.

    As in Docker, an unknown test type disables it. Durations are clamped to the limits.
    """
    kind, *words = healthcheck.test or ["NONE"]
    if kind not in ("CMD", "CMD-SHELL") or not words:
        return None
    interpreter = shell if kind == "CMD-SHELL" else ()
    if healthcheck.retries > 0:
        failures_max = min(healthcheck.retries, COUNT_MAX)
    else:
        failures_max = DOCKER_HEALTH_DEFAULTS.failures_max
    return Health(
        command=(*interpreter, *words),
        interval_s=_seconds(healthcheck.interval, DOCKER_HEALTH_DEFAULTS.interval_s),
        timeout_s=_seconds(healthcheck.timeout, DOCKER_HEALTH_DEFAULTS.timeout_s),
        start_period_s=_seconds(healthcheck.start_period, DOCKER_HEALTH_DEFAULTS.start_period_s),
        failures_max=failures_max,
        unhealthy=DOCKER_HEALTH_DEFAULTS.unhealthy,
    )


def _seconds(nanoseconds: int, default_s: float) -> float:
    if nanoseconds > 0:
        return min(max(nanoseconds / 1e9, PERIOD_S_MIN), PERIOD_S_MAX)
    return default_s


def _user(text: str) -> str:
    """Normalize a user specification. As in Docker, either side of the colon may be empty."""
    user, _, group = text.strip().partition(":")
    return f"{user or 0}:{group}" if group else user


def _workdir(text: str) -> str:
    if not text.startswith("/"):
        return text
    return posixpath.normpath("/" + text.lstrip("/"))


def _as_arguments(command: list[str] | str | None) -> tuple[str, ...]:
    """Return a command as a tuple. Old tools write a one-word command as a string instead of a list."""
    if isinstance(command, str) and command:
        return (command,)
    return tuple(command or ())


def _variables(lines: Iterable[str]) -> list[tuple[str, str]]:
    """Return each variable once, with its last value."""
    variables = {}
    for line in lines:
        if line:
            name, _, value = line.partition("=")
            variables[name] = value
    return list(variables.items())


def _without_nulls(fields: dict[str, object]) -> dict[str, object]:
    """Omit the null fields whose types do not allow None. The specification treats null as absent."""
    return {name: value for name, value in fields.items() if value is not None or name not in _OPTIONAL_SCALARS}


def _decode[T](file: ArchiveFile, kind: type[T]) -> T:
    try:
        try:
            return msgspec.json.decode(file.text(), type=kind)
        except msgspec.ValidationError:
            return msgspec.convert(json.loads(file.text(), object_hook=_without_nulls), type=kind)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise ArchiveError(f"Cannot parse the image metadata in {file.name}: {str(error)[:200]}.") from None
