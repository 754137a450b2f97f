"""Convert the data of every earlier release to the current form.

Earlier releases had to read each other's data, so they stored newer features in labels, variables and constraints.
The numbered migrations below turn these into typed fields. Their result equals the spec that the same input produces
today, so a redeployment after an upgrade restarts nothing.

Every migration leaves current data unchanged. Readers therefore call `upgrade` on whatever they decode, and need not
know which release wrote it. `label_form.py` has the opposite direction.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.request_variables import with_sizing
from scheduler.model.spec.files import ROOT_TARGET, USER_ID_MAX, Secret
from scheduler.model.spec_converter import SpecConverter

PROJECT_LABEL = "compose="
ALIAS_LABEL = "alias="
"""The prefix of a label that lists aliases, separated by "/"."""
COMPLETION_LABEL = "restart=on-failure"
GLOBAL_LABEL = "fofoca.mode=global"
EXTERNAL_LABEL = "fofoca.external="
"""The prefix of a label that lists the `volume_hash` of external volumes, separated by "."."""
READABLE_LABEL = "fofoca.readable="
GROUP_LABEL = "fofoca.group="
"""The prefixes of `HASH.MASK` and `HASH.GID.MASK`. HASH is the `secrets_hash`, and bit N of MASK selects secret N."""
RESERVED_PREFIXES = (ALIAS_LABEL, COMPLETION_LABEL, GLOBAL_LABEL, EXTERNAL_LABEL, READABLE_LABEL, GROUP_LABEL)
VOLUME_VARIABLES = {"FOFOCA_ANONYMOUS_VOLUMES": "volumes", "FOFOCA_IMAGE_VOLUMES": "image_volumes"}
"""The field of `Deploy` that each variable stands for. A value lists paths, separated by ":"."""
OLD_ROOT_TARGET = "/.root-volume"
ROOT_VOLUME_CONSTRAINT = Constraint("files", Operator.HAS, ("root-volume",))
SECRET_ACCESS_CONSTRAINT = Constraint("fofoca")
"""The constraint that kept a job away from the releases that ignore the mode of a secret."""
VOLUME_PREFIX = "volume:"
TOPOLOGY_LABEL = "~topology"
SIZES_LABEL = "~components"

_EXTERNAL = re.compile(r"fofoca\.external=([0-9a-f]{6}(?:\.[0-9a-f]{6})*)")
_READABLE = re.compile(r"fofoca\.readable=([0-9a-f]{16})\.([0-9a-f]+)")
_GROUP = re.compile(r"fofoca\.group=([0-9a-f]{16})\.([0-9]+)\.([0-9a-f]+)")
_PROJECT = re.compile(f"{PROJECT_LABEL}(.*)")
_ALIASES = re.compile(f"{ALIAS_LABEL}(.*)")
_FLAG = re.compile(f"{COMPLETION_LABEL}|{re.escape(GLOBAL_LABEL)}")


def volume_hash(name: str) -> str:
    return blake2b(name.encode(), digest_size=3).hexdigest()


def secrets_hash(secrets: Sequence[Secret]) -> str:
    return blake2b("/".join(secret.name for secret in secrets).encode(), digest_size=8).hexdigest()


def _take_labels(spec: JobSpec, pattern: re.Pattern[str]) -> tuple[JobSpec, list[re.Match[str]]]:
    """Return the spec without the labels that match a pattern, and the matches."""
    labels = () if spec.literal_labels else spec.placement.labels
    matches = [match for match in map(pattern.fullmatch, labels) if match]
    if not matches:
        return spec, []
    remaining_labels = tuple(label for label in labels if not pattern.fullmatch(label))
    return replace(spec, placement=replace(spec.placement, labels=remaining_labels)), matches


def _1_project(spec: JobSpec) -> JobSpec:
    spec, matches = _take_labels(spec, _PROJECT)
    if not matches:
        return spec
    labelled_project = matches[0].group(1)
    return replace(spec, project=spec.project or labelled_project)


def _2_external_volumes(spec: JobSpec) -> JobSpec:
    spec, matches = _take_labels(spec, _EXTERNAL)
    if not matches:
        return spec
    hashes = {name_hash for match in matches for name_hash in match[1].split(".")}
    names = {
        *spec.files.external_volumes,
        *(volume for volume in spec.files.personal_volumes if volume_hash(volume) in hashes),
    }
    return replace(spec, files=replace(spec.files, external_volumes=tuple(sorted(names))))


def _3_secret_access(spec: JobSpec) -> JobSpec:
    spec, readable_matches = _take_labels(spec, _READABLE)
    spec, group_matches = _take_labels(spec, _GROUP)
    if not readable_matches and not group_matches:
        return spec
    secrets = list(spec.files.secrets)
    digest = secrets_hash(spec.files.secrets)

    def selected(match: re.Match[str]) -> Iterator[int]:
        label_digest, *_, mask_hex = match.groups()
        # A label with another hash was left behind by an update that replaced the secrets, and had no effect.
        mask = int(mask_hex, 16) if label_digest == digest else 0
        return (position for position in range(len(secrets)) if mask >> position & 1)

    for match in readable_matches:
        for position in selected(match):
            secrets[position] = replace(secrets[position], world_readable=True)
    for match in group_matches:
        group_id = int(match[2])
        if group_id <= USER_ID_MAX:
            for position in selected(match):
                secrets[position] = replace(secrets[position], group_id=group_id)
    return replace(spec, files=replace(spec.files, secrets=tuple(secrets)))


def _4_root_volume(spec: JobSpec) -> JobSpec:
    if all(volume.target != OLD_ROOT_TARGET for volume in spec.files.volumes):
        return spec
    volumes = (
        replace(volume, target=ROOT_TARGET) if volume.target == OLD_ROOT_TARGET else volume
        for volume in spec.files.volumes
    )
    return replace(spec, files=replace(spec.files, volumes=tuple(volumes)))


def _5_constraints(spec: JobSpec) -> JobSpec:
    implied = [ROOT_VOLUME_CONSTRAINT]
    if any(secret.world_readable or secret.group_id is not None for secret in spec.files.secrets):
        implied.append(SECRET_ACCESS_CONSTRAINT)
    constraints = tuple(upgrade_constraint(constraint) for constraint in spec.constraints if constraint not in implied)
    if constraints == spec.constraints:
        return spec
    return replace(spec, constraints=constraints)


def _6_service_labels(spec: JobSpec) -> JobSpec:
    spec, aliases = _take_labels(spec, _ALIASES)
    spec, flags = _take_labels(spec, _FLAG)
    if not aliases and not flags:
        return spec
    deploy = spec.deploy
    labels = [match[0] for match in flags]
    deploy = replace(
        deploy,
        aliases=(*deploy.aliases, *(alias for match in aliases for alias in match[1].split("/"))),
        is_global=deploy.is_global or GLOBAL_LABEL in labels,
        may_complete=deploy.may_complete or COMPLETION_LABEL in labels,
    )
    return replace(spec, deploy=deploy)


def _7_instance_volumes(spec: JobSpec) -> JobSpec:
    paths = {
        VOLUME_VARIABLES[name]: tuple(filter(None, value.split(":")))
        for name, value in spec.env
        if name in VOLUME_VARIABLES
    }
    if not paths or spec.literal_labels:
        return spec
    env = tuple((name, value) for name, value in spec.env if name not in VOLUME_VARIABLES)
    return replace(spec, env=env, deploy=replace(spec.deploy, **paths))


JOB_MIGRATIONS: tuple[Callable[[JobSpec], JobSpec], ...] = (
    _1_project,
    _2_external_volumes,
    _3_secret_access,
    _4_root_volume,
    _5_constraints,
)
SERVICE_MIGRATIONS = (*JOB_MIGRATIONS, _6_service_labels, _7_instance_volumes)
"""The labels and variables of the additional migrations never had a special meaning for other jobs."""


def upgrade_spec(spec: JobSpec, is_service: bool) -> JobSpec:
    """Return a spec of any release in the current form. `is_service` is true for services and their instances."""
    if is_service or spec.placement.labels or spec.constraints or spec.files.volumes:
        migrations = SERVICE_MIGRATIONS if is_service else JOB_MIGRATIONS
        for migrate in migrations:
            spec = migrate(spec)
    return with_sizing(spec) if spec.sizing is None else spec  # Migration 9


def upgrade_constraint(constraint: Constraint) -> Constraint:
    """Return a constraint of any release in the current form."""
    label = constraint.label
    values = constraint.values
    if label == TOPOLOGY_LABEL and len(values) == 2:
        return Constraint(values[0], Operator.DOMAINS, values[1:])
    if label == SIZES_LABEL:
        return Constraint("node", Operator.SIZES, values)
    is_list = (label, constraint.operator) == ("node", Operator.IN) and len(values) > 1
    if is_list and all(value.startswith(VOLUME_PREFIX) for value in values[1:]):
        return Constraint(label, Operator.STORES, tuple(value.removeprefix(VOLUME_PREFIX) for value in values))
    return constraint


upgrade = SpecConverter(upgrade_spec, upgrade_constraint)
"""Return a record, message or definition with all its specs and constraints in the current form."""


def upgrade_job_row(row: bytes) -> bytes:
    """Migration 8: move the parts of a finished job's spec back from `stripped`, before the row is decoded.

    Raises msgspec.DecodeError if the row is damaged.
    """
    # Searching for the encoded key avoids decoding the other rows. In MessagePack, 0xa8 starts a string of 8 bytes.
    if b"\xa8stripped" not in row:
        return row
    record = msgspec.msgpack.decode(row, type=dict[str, msgspec.Raw])
    spec = msgspec.msgpack.decode(record.get("spec", b""), type=dict[str, msgspec.Raw])
    if "stripped" in spec:
        parts = msgspec.msgpack.decode(spec.pop("stripped"), type=bytes)
        spec |= msgspec.msgpack.decode(parts, type=dict[str, msgspec.Raw])
    return msgspec.msgpack.encode({**record, "spec": spec})
