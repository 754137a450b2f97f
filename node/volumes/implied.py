"""Check a spec's root volume, and complete a spec with volumes for its image's `VOLUME` paths."""

import re
import zlib
from collections.abc import Sequence

from msgspec.structs import replace

from node.base.errors import InvalidValue
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobSpec
from scheduler.model.risk import Risk, RiskCode
from scheduler.model.spec import files
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, ROOT_TARGET, Volume
from scheduler.model.spec.user import HOST_IMAGE
from scheduler.services.projects import untagged


def with_root_volume(spec: JobSpec) -> JobSpec:
    """Return the spec unchanged. Raises InvalidValue if it has a volume at `/` that the job cannot have."""
    roots = [volume for volume in spec.files.volumes if volume.target == ROOT_TARGET]
    if not roots:
        return spec
    root = roots[0]
    problems = {
        "must be a whole user volume": root.name != PERSONAL_VOLUMES_ROOT or "/" in root.folder,
        "must be the only one": len(roots) > 1,
        "must be writable. Use --read-only-root instead of :ro": root.read_only,
        "belongs to one task, so the job cannot be an array or a gang": spec.array or spec.gang or spec.reuse,
        "needs an image, and cannot be used by a batch script": spec.image == HOST_IMAGE or spec.user is not None,
    }
    for problem, applies in problems.items():
        if applies:
            raise InvalidValue("files.volumes", root.folder or root.name, f"A volume that is mounted at / {problem}.")
    return spec


def image_change_risks(former: JobSpec | None, spec: JobSpec) -> list[Risk]:
    """Return the risk of a deployment that puts another image below the files of a root volume."""
    if former is None or not spec.files.root_volume or spec.files.root_volume != former.files.root_volume:
        return []
    if spec.image_digest == former.image_digest:
        return []
    danger = (
        f"The files of {spec.name} are changes to its current image. Combining them with the different files of "
        f"{spec.image} can break its programs and its package database."
    )
    return [Risk(RiskCode.CHANGED_IMAGE, danger, "Omit --image, or create a new container.")]


def is_loss_accepted(spec: JobSpec, former: JobSpec | None, path: str) -> bool:
    """Return whether the user has declared a `VOLUME` temporary, or has accepted that in an earlier deployment."""
    if path in spec.deploy.volumes and not spec.project:  # Docker Compose would keep such an anonymous volume.
        return True
    if former is None or untagged(former.image) != untagged(spec.image):
        return False
    return path in former.deploy.private_paths or with_image_volume(spec, path) is None


def unsaved_file_risks(running: JobSpec, successor: JobSpec, paths: Sequence[str]) -> list[Risk]:
    """Return a risk for each `VOLUME` among `paths` that has no volume, although nobody has declared it temporary."""
    risks = []
    for path in unmounted(successor, unmounted(running, paths)):
        if path in (*running.deploy.private_paths, *successor.deploy.volumes) or not with_image_volume(running, path):
            continue
        danger = (
            f"The service {running.name} has no volume for its image's VOLUME {path}, so new instances start without "
            "the files there."
        )
        remedy = "Save them with `fofoca job cp`, and then deploy the service again, which creates the volume."
        risks.append(Risk(RiskCode.EPHEMERAL_VOLUME, danger, remedy))
    return risks


def unmounted_volume_risks(former: JobSpec | None, spec: JobSpec) -> list[Risk]:
    """Return a risk for each volume whose files the complete `spec` would no longer have at a `VOLUME`.

    Replacing one named volume with another is the user's own choice.
    """
    if former is None:
        return []
    mounted = {volume.folder.partition("/")[0] for volume in spec.files.volumes if volume.name == PERSONAL_VOLUMES_ROOT}
    dropped = [volume for volume in image_volumes(former) if volume.folder not in mounted]
    new_paths = {volume.target for volume in image_volumes(spec) if volume not in former.files.volumes}
    replaced = [volume for volume in former.files.volumes if volume.target in new_paths]
    risks = []
    for volume in (*dropped, *replaced):
        name = volume.folder if volume.name == PERSONAL_VOLUMES_ROOT else volume.name
        danger = f"The service {spec.name} would start without its files in {volume.target}, which stay in the volume"
        remedy = "Mount that volume, or copy its files to the new one first."
        risks.append(Risk(RiskCode.EPHEMERAL_VOLUME, f"{danger} {name}.", remedy))
    return risks


def unknown_volume_risks(spec: JobSpec, reason: str) -> list[Risk]:
    """Return the risk of an image whose `VOLUME` paths cannot be read. A root volume would store all of them."""
    if spec.files.root_volume:
        return []
    danger = f"Cannot check whether {spec.image} has a VOLUME, whose files {spec.name} would lose at a restart:"
    return [Risk(RiskCode.EPHEMERAL_VOLUME, f"{danger} {reason.rstrip('.')}.", "Fix that, and repeat the deployment.")]


def earlier_paths(*specs: JobSpec | None) -> list[str]:
    """Return the `VOLUME` paths that earlier deployments have recorded in these specs."""
    paths: set[str] = set()
    for spec in filter(None, specs):
        paths.update(spec.deploy.image_volumes, (volume.target for volume in image_volumes(spec)))
    return sorted(paths)


def loss_risk(spec: JobSpec, path: str, danger: str) -> Risk:
    """Return the risk of a `VOLUME` whose files do not persist."""
    remedy = (
        f"Mount a volume at {path}. If the files are temporary, add --instance-volume {path}, or mount a tmpfs there."
    )
    return Risk(RiskCode.EPHEMERAL_VOLUME, f"In the service {spec.name}, {danger.rstrip('.')}.", remedy)


def unmounted(spec: JobSpec, paths: Sequence[str]) -> list[str]:
    """Return the image's volume paths for which a spec has no mount. A root volume stores all of them."""
    mounted = [volume.target for volume in spec.files.volumes] + [tmpfs.target for tmpfs in spec.files.tmpfs]
    if spec.files.scratch is not None:
        mounted.append(spec.files.scratch.target)
    if spec.files.root_volume:
        return []
    return [path for path in paths if path not in mounted]


def image_volumes(spec: JobSpec) -> list[Volume]:
    """Return the volumes that `with_image_volume` has added to a spec."""
    return [volume for volume in spec.files.volumes if volume == _image_volume(spec.name, volume.target)]


def without_image_volumes(spec: JobSpec) -> JobSpec:
    added = image_volumes(spec)
    remaining = tuple(volume for volume in spec.files.volumes if volume not in added)
    return replace(spec, files=replace(spec.files, volumes=remaining))


def _image_volume(service: str, path: str) -> Volume:
    _, _, basename = path.rpartition("/")
    slug = re.sub(r"[^a-z0-9]+", "-", basename.lower()).strip("-")[:20]
    checksum = zlib.crc32(path.encode()) & 0xFFFFFF  # Distinguishes paths that have the same slug.
    name = f"{service}_{slug}-{checksum:06x}"
    return Volume(name=PERSONAL_VOLUMES_ROOT, folder=name, target=path)


def with_image_volume(spec: JobSpec, path: str) -> JobSpec | None:
    """Return a service's spec with a volume of its own at `path`, or None if nothing can be mounted there."""
    return with_volume(spec, _image_volume(spec.name, path))


def with_instance_volumes(spec: JobSpec, paths: Sequence[str]) -> JobSpec:
    """Return a service's spec in which each instance has a private volume at exactly these paths of the image."""
    return replace(spec, deploy=replace(spec.deploy, image_volumes=tuple(paths)))


def with_volume(spec: JobSpec, volume: Volume) -> JobSpec | None:
    """Return the spec with one more volume, or None if that volume cannot be mounted at its target."""
    extended = replace(spec.files, volumes=(*spec.files.volumes, volume))
    try:
        files.check(extended)
    except InvalidSpec:
        return None
    return replace(spec, files=extended)
