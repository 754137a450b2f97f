"""A task's volumes, tmpfs mounts, scratch space, secrets, config files and root file system.

Targets are paths inside the container. Data that a task wrote to one volume must never determine where another mount
ends up. Mounts can therefore be nested only inside a personal volume or a tmpfs, where the node can create the mount
point without following symbolic links. Paths are restricted to simple characters, because runtimes split mount entries
at spaces.
"""

import re
from collections.abc import Iterator

from msgspec.structs import replace

from scheduler.model.spec import transfers
from scheduler.model.spec.part import Part, require
from scheduler.model.spec.transfers import Input, Subset

VOLUME_UNAVAILABLE = "volume unavailable"
"""The prefix of the error of an attempt whose node cannot provide one of the owner's volumes."""
UNAVAILABLE_LABEL = "volumes-unavailable"
"""The node label that lists the configured host volumes that the node cannot offer."""
HOMES = "homes"
"""The name of the host volume that holds the home directories of sites' users."""
PERSONAL_VOLUMES_ROOT = "own"
"""The name of the volume that contains the users' personal volumes, each as a directory."""
BUILD_CACHE_VOLUME = "build-cache"
ROOT_MOUNT = "/.root-volume"
"""The target by which a runtime recognizes a container's root volume. Nothing is mounted at this path."""
ROOT_TARGET = "/"
"""The target of the user volume that holds the writable layer of the root file system."""
CHECKPOINT_INTERVAL_S_MAX = 7 * 86_400
INTERNAL_PATH = re.compile(r"\.fofoca($|[-/])")
"""Matches the start of the paths that `--sync` and Python calls add to a work directory and to the artifacts."""
MOUNTS_MAX = 64
SECRETS_MAX = 128
SECRET_BYTES_MAX = 500 * 1024
SEAL_BYTES = 28
"""The bytes that encryption adds to a secret: a nonce and an authentication tag."""
SECRETS_TARGET = "/run/secrets"
SCRATCH_BYTES_MIN = 8 << 20
TMPFS_BYTES_MIN = 4096
BYTES_MAX = 1 << 50
PATH_LENGTH_MAX = 1024
USER_ID_MAX = 65_535

# An absolute path of up to 16 components. The lookahead rejects the components "." and "..".
_TARGET = re.compile(r"(/(?!\.{1,2}(/|$))[A-Za-z0-9_.+@-]{1,128}){1,16}")
_NAME = re.compile(r"[a-z0-9]([a-z0-9_-]{0,30}[a-z0-9])?")
_SECRET_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}")
_KERNEL_PATHS = ("/proc", "/sys", "/dev")

Need = tuple[str, str]
"""A node label, and an entry that its comma-separated value must contain."""


class Volume(Part, frozen=True):
    """A directory on the node, under a root that an operator has allowed."""

    name: str
    target: str
    folder: str = ""
    read_only: bool = False


class Tmpfs(Part, frozen=True):
    """An in-memory file system. It counts toward the task's memory and is deleted with the container."""

    target: str
    size_bytes: int


class Scratch(Part, frozen=True):
    """Size-limited space on the node's disk for one attempt. It is deleted with the container."""

    size_bytes: int
    target: str = "/scratch"


class Secret(Part, frozen=True):
    """An in-memory file in /run/secrets. Users send `content`, which is stored only in encrypted form as `sealed`."""

    name: str
    content: bytes = b""
    sealed: bytes = b""
    user_id: int | None = None
    stored: str = ""
    """The name of a stored secret, instead of `content`. A service retains it, so that a restart reads it again."""
    group_id: int | None = None
    """The group inside the container that can read the file, if any."""
    world_readable: bool = False

    @property
    def mode(self) -> int:
        if self.world_readable:
            return 0o444
        return 0o400 if self.group_id is None else 0o440

    @property
    def path(self) -> str:
        """The identifier of this file among the task's secrets and config files."""
        return self.name

    def __repr__(self) -> str:
        return f"Secret(name={self.name!r})"


class Config(Part, frozen=True):
    """A file at `target` that all users in the container can read. Its content is stored encrypted, like a secret's."""

    target: str
    content: bytes = b""
    sealed: bytes = b""
    executable: bool = False
    stored: str = ""
    """The name of a stored secret, instead of `content`. A service retains it, so that a restart reads it again."""

    @property
    def path(self) -> str:
        return self.target

    def __repr__(self) -> str:
        return f"Config(target={self.target!r})"


class Content(Part, frozen=True):
    """An uploaded archive that is mounted read-only at `target`. `file` selects one file of it."""

    digest: str
    target: str
    file: str = ""


class Files(Part, frozen=True):
    """A task's volumes, tmpfs mounts, scratch space, secrets, config files and root file system."""

    volumes: tuple[Volume, ...] = ()
    tmpfs: tuple[Tmpfs, ...] = ()
    scratch: Scratch | None = None
    secrets: tuple[Secret, ...] = ()
    read_only_root: bool = False
    root_bytes: int = 0
    shm_bytes: int = 0
    free_bytes: int = 0
    """The free disk space that the node must have when the task starts."""
    configs: tuple[Config, ...] = ()
    volume_files: tuple[str, ...] = ()
    """The targets of the volumes whose `folder` is a single file."""
    uploads: tuple[str, ...] = ()
    """The digests of the archives to extract into the work directory."""
    artifacts: tuple[str, ...] = ()
    """The paths and patterns in the work directory to store when a task exits."""
    inputs: tuple[Input, ...] = ()
    external_volumes: tuple[str, ...] = ()
    """The names of the user volumes that must exist already, because the job never creates them."""
    resume: bool = False
    """Whether an attempt starts with the last complete save of the earlier ones. An interval implies it."""
    contents: tuple[Content, ...] = ()
    subsets: tuple[Subset, ...] = ()
    resume_reruns: bool = False
    """Whether a rerun of an array's failed tasks starts each with the artifacts of its latest run."""
    checkpoint_interval_s: float = 0.0
    """The interval at which a running task's artifacts are stored, or 0."""
    checkpoint_logs: tuple[str, ...] = ()
    """The paths and patterns of the files that never delay a checkpoint."""

    @property
    def resumes(self) -> bool:
        return self.resume or self.checkpoint_interval_s > 0

    @property
    def archives(self) -> tuple[str, ...]:
        """The digests of all uploads that the task needs."""
        own = (digest for subset in self.subsets for digest in subset.uploads)
        return (*self.uploads, *own, *(content.digest for content in self.contents))

    def of_task(self, index: int) -> Files:
        """Return the files of one task of an array, which include those of its subsets."""
        own = [subset for subset in self.subsets if subset.first <= index <= subset.last]
        added = (subset for subset in own if not (subset.is_checkpoint and self.resumes))
        uploads = (*self.uploads, *(digest for subset in added for digest in subset.uploads))
        inputs = (*self.inputs, *(job_input for subset in own for job_input in subset.inputs))
        return replace(self, uploads=uploads, inputs=inputs, subsets=())

    def checkpoint_of(self, index: int) -> str:
        """Return the digest of the checkpoint that a task has from an earlier run, or ""."""
        own = (subset for subset in self.subsets if subset.is_checkpoint and subset.first <= index <= subset.last)
        return next((digest for subset in own for digest in subset.uploads), "")

    @property
    def has_work_directory(self) -> bool:
        """Whether each task starts in a private directory, through which files are transferred."""
        return bool(self.uploads or self.artifacts or self.inputs or self.subsets)

    @property
    def has_writable_volume(self) -> bool:
        """Whether the task mounts a writable volume, whose data other tasks can share and which outlives the task."""
        return any(not volume.read_only for volume in self.volumes)

    @property
    def writes_host_volume(self) -> bool:
        return any(not volume.read_only and volume.name != PERSONAL_VOLUMES_ROOT for volume in self.volumes)

    @property
    def root_volume(self) -> str:
        """The name of the user volume that holds the writable layer of the root file system, or ""."""
        for volume in self.volumes:
            if volume.target == ROOT_TARGET:
                return volume.folder
        return ""

    @property
    def is_nested(self) -> bool:
        """Whether any mount is inside another mount."""
        targets = [target for _, target in _targets(self)]
        return any(inner.startswith(f"{outer}/") for inner in targets for outer in targets)

    def without_secret_sources(self) -> Files:
        """Return the files without the names of the stored secrets from which their contents were copied."""
        secrets = tuple(replace(secret, stored="") for secret in self.secrets)
        configs = tuple(replace(config, stored="") for config in self.configs)
        return replace(self, secrets=secrets, configs=configs)

    @property
    def personal_volumes(self) -> list[str]:
        """The names of the personal volumes that the task uses."""
        names = (volume.folder.partition("/")[0] for volume in self.volumes if volume.name == PERSONAL_VOLUMES_ROOT)
        return list(dict.fromkeys(names))


def check(files: Files) -> None:
    require(
        len(files.volumes) <= MOUNTS_MAX,
        "files.volumes",
        len(files.volumes),
        f"A job can mount at most {MOUNTS_MAX} volumes.",
    )
    require(
        len(files.tmpfs) <= MOUNTS_MAX,
        "files.tmpfs",
        len(files.tmpfs),
        f"A job can have at most {MOUNTS_MAX} tmpfs mounts.",
    )
    for volume in files.volumes:
        require(
            _NAME.fullmatch(volume.name),
            "files.volumes.name",
            volume.name,
            "Use the name of a volume that an operator has defined.",
        )
        _check_subdirectory(volume.folder)
    subpath_targets = [volume.target for volume in files.volumes if volume.folder]
    for target in files.volume_files:
        valid = target in subpath_targets and len(files.volume_files) <= MOUNTS_MAX
        require(
            valid,
            "files.volume_files",
            target,
            "Use the target of a volume that includes the path of a file, such as data/app.db.",
        )
    count = len(files.contents)
    require(count <= SECRETS_MAX, "files.contents", count, f"A job can mount at most {SECRETS_MAX} uploads.")
    for content in files.contents:
        require(transfers.DIGEST.fullmatch(content.digest), "files.contents", content.digest, transfers.DIGEST_EXPECTED)
        _check_subdirectory(content.file)
    count = len(files.external_volumes)
    require(count <= MOUNTS_MAX, "files.external_volumes", count, f"A job can mount at most {MOUNTS_MAX} volumes.")
    for tmpfs in files.tmpfs:
        valid = TMPFS_BYTES_MIN <= tmpfs.size_bytes <= BYTES_MAX
        require(
            valid, "files.tmpfs.size_bytes", tmpfs.size_bytes, f"The size must be at least {TMPFS_BYTES_MIN} bytes."
        )
    if files.scratch is not None:
        valid = SCRATCH_BYTES_MIN <= files.scratch.size_bytes <= BYTES_MAX
        require(
            valid,
            "files.scratch.size_bytes",
            files.scratch.size_bytes,
            f"The size must be at least {SCRATCH_BYTES_MIN >> 20}M.",
        )
    valid = files.root_bytes == 0 or SCRATCH_BYTES_MIN <= files.root_bytes <= BYTES_MAX
    require(
        valid,
        "files.root_bytes",
        files.root_bytes,
        f"Use at least {SCRATCH_BYTES_MIN >> 20}M, or 0 for the node's default.",
    )
    valid = files.shm_bytes == 0 or TMPFS_BYTES_MIN <= files.shm_bytes <= BYTES_MAX
    expected = f"Use at least {TMPFS_BYTES_MIN} bytes, or 0 for half of the task's memory."
    require(valid, "files.shm_bytes", files.shm_bytes, expected)
    valid = 0 <= files.free_bytes <= BYTES_MAX
    require(valid, "files.free_bytes", files.free_bytes, f"Use a size from 0 to {BYTES_MAX >> 40}T.")
    _check_secrets(files.secrets)
    _check_contents("files.secrets", files.secrets)
    _check_contents("files.configs", files.configs)
    _check_targets(files)
    transfers.check(files.uploads, files.artifacts, files.inputs)
    transfers.check_subsets(files.subsets)
    _check_resume(files)


def _check_resume(files: Files) -> None:
    require(files.artifacts or not files.resume, "files.resume", True, "Declare the checkpoint with --artifact.")
    logs = files.checkpoint_logs
    require(files.resumes or not logs, "files.checkpoint_logs", logs, "Add --checkpoint-every or --resume.")
    transfers.check_paths("files.checkpoint_logs", logs)
    if interval_s := files.checkpoint_interval_s:
        field = "files.checkpoint_interval_s"
        require(1 <= interval_s <= CHECKPOINT_INTERVAL_S_MAX, field, interval_s, "Use a time from 1 second to 7 days.")
        is_declared = not all(map(INTERNAL_PATH.match, files.artifacts))
        require(is_declared, field, interval_s, "Declare the files of the checkpoint with --artifact.")


def needs(files: Files) -> Iterator[Need]:
    for volume in files.volumes:
        yield ("volumes" if volume.read_only else "volumes-writable"), volume.name
    if files.contents:
        yield "files", "volume-files"
    if files.is_nested:
        yield "files", "nested"
    if files.root_volume:
        yield "files", "root-volume"


def _check_subdirectory(directory: str) -> None:
    components = directory.split("/") if directory else []
    is_normalized = all(word not in ("", ".", "..") for word in components) and len(directory) <= PATH_LENGTH_MAX
    expected = "Use a path relative to the volume's root, without '..' or a leading '/'."
    require(
        is_normalized and "\0" not in directory and "\n" not in directory, "files.volumes.folder", directory, expected
    )


def _check_secrets(secrets: tuple[Secret, ...]) -> None:
    """Validate the names and owners of secrets. Errors never include a secret's value, which would leak into logs."""
    names = [secret.name for secret in secrets]
    require(len(set(names)) == len(names), "files.secrets", names, "Each secret must have a unique name.")
    for secret in secrets:
        require(
            _SECRET_NAME.fullmatch(secret.name),
            "files.secrets.name",
            secret.name,
            "Use a file name of 1 to 63 letters, digits, '.', '_' or '-'.",
        )
        for field, number in (("user_id", secret.user_id), ("group_id", secret.group_id)):
            expected = f"Use a {field.removesuffix('_id')} ID inside the container, from 0 to {USER_ID_MAX}."
            require(number is None or 0 <= number <= USER_ID_MAX, f"files.secrets.{field}", number, expected)


def _check_contents(field: str, files: tuple[Secret, ...] | tuple[Config, ...]) -> None:
    require(len(files) <= SECRETS_MAX, field, len(files), f"A job can have at most {SECRETS_MAX} of these files.")
    for file in files:
        size = len(file.content) or len(file.sealed) - SEAL_BYTES
        require(
            size <= SECRET_BYTES_MAX, f"{field} {file.path}", f"{size} bytes", f"The limit is {SECRET_BYTES_MAX} bytes."
        )
        require(
            not file.content,
            f"{field} {file.path}",
            "plaintext",
            "The content must be encrypted before the job is accepted.",
        )
        require(file.sealed, f"{field} {file.path}", "empty", "The content must not be empty.")


def _targets(files: Files) -> list[tuple[str, str]]:
    """Return the (field, target) of every mount."""
    targets = [("files.secrets", SECRETS_TARGET)] if files.secrets else []
    if files.has_work_directory:
        targets.append(("files.uploads", transfers.WORK_TARGET))
    targets += [("files.volumes.target", volume.target) for volume in files.volumes if volume.target != ROOT_TARGET]
    targets += [("files.tmpfs.target", tmpfs.target) for tmpfs in files.tmpfs]
    if files.scratch:
        targets.append(("files.scratch.target", files.scratch.target))
    targets += [("files.contents.target", content.target) for content in files.contents]
    return targets + [("files.configs.target", config.target) for config in files.configs]


def _check_targets(files: Files) -> None:
    roots = [volume.name for volume in files.volumes if volume.target == ROOT_TARGET]
    expected = "Only one user volume can be mounted at /."
    require(roots in ([], [PERSONAL_VOLUMES_ROOT]), "files.volumes.target", ROOT_TARGET, expected)
    is_reserved = any(volume.target == ROOT_MOUNT for volume in files.volumes)
    require(not is_reserved, "files.volumes.target", ROOT_MOUNT, "This path is reserved. For a root volume, use /.")
    personal_targets = {volume.target for volume in files.volumes if volume.name == PERSONAL_VOLUMES_ROOT}
    nestable = personal_targets - set(files.volume_files)
    nestable |= {tmpfs.target for tmpfs in files.tmpfs}
    used_paths = list(_KERNEL_PATHS)
    for field, target in _targets(files):
        expected = "Use an absolute path of letters, digits, '_', '.', '+', '@' and '-', such as /data/in."
        require(_TARGET.fullmatch(target) and len(target) <= PATH_LENGTH_MAX, field, target, expected)
        for used_path in used_paths:
            outer, inner = sorted((target, used_path), key=len)
            overlaps = f"{inner}/".startswith(f"{outer}/")
            may_nest = outer != inner and outer in nestable
            require(
                not overlaps or may_nest,
                field,
                target,
                f"The path overlaps {used_path}. Use a path that neither contains it nor is inside it.",
            )
        used_paths.append(target)
