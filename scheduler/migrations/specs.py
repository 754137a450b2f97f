"""Convert the job specs of earlier releases.

Those releases stored newer features in labels, variables and constraints. The numbered migrations below turn these
into typed fields. Their result equals the spec that the same input produces today, so a redeployment after an upgrade
restarts nothing.

Today such labels and variables are plain text. A spec that has one records this itself (`marked_as_current`), because
specs of all releases end up side by side in archive segments, containers, cluster objects and merged backups.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from hashlib import blake2b

from msgspec.structs import replace

from scheduler.migrations.spec_converter import SpecConverter
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.request_variables import (
    COUNT_VARIABLES,
    CPUS_ON_NODE,
    MEMORY_VARIABLES,
    TOTAL_GPUS,
    TRES_PER_TASK,
    without_derived_variables,
)
from scheduler.model.spec.files import ROOT_TARGET, USER_ID_MAX, Secret
from scheduler.model.spec.sizing import MemoryUnit, Sizing

PROJECT_LABEL = "compose="
ALIAS_LABEL = "alias="
"""The prefix of a label that lists aliases, separated by "/"."""
COMPLETION_LABEL = "restart=on-failure"
GLOBAL_LABEL = "fofoca.mode=global"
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
"""The label that lists the `volume_hash` of external volumes."""
_READABLE = re.compile(r"fofoca\.readable=([0-9a-f]{16})\.([0-9a-f]+)")
_GROUP = re.compile(r"fofoca\.group=([0-9a-f]{16})\.([0-9]+)\.([0-9a-f]+)")
"""`HASH.MASK` and `HASH.GID.MASK`. HASH is the `secrets_hash`, and bit N of MASK selects secret N."""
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


def _9_sizing(spec: JobSpec) -> JobSpec:
    if spec.sizing is not None or spec.literal_labels or spec.script is None or not spec.script.has_text:
        return spec
    env = dict(spec.env)
    if "SLURM_SUBMIT_DIR" not in env:  # It shows that a client up to release 0.8 has described the request.
        return spec
    return without_derived_variables(replace(spec, sizing=_inferred_sizing(spec, env)))


def _inferred_sizing(spec: JobSpec, env: Mapping[str, str]) -> Sizing:
    """Read only the form of the request. A user can set the variables to anything, so amounts come from `request`."""
    unit = next((unit for unit, name in MEMORY_VARIABLES.items() if name in env), MemoryUnit.ALL)
    # A rerun with --memory left a job with --mem=0 its limit, and added the variable.
    has_all_memory = unit is MemoryUnit.ALL or (unit is MemoryUnit.NODE and spec.limit.memory_bytes > 1 << 40)
    only_memory = spec.queueing.exclusive and has_all_memory and CPUS_ON_NODE in env
    if only_memory:
        unit = MemoryUnit.ALL
    elif unit is MemoryUnit.ALL and not spec.queueing.exclusive:
        unit = MemoryUnit.NODE
    is_per_node = "SLURM_GPUS_PER_NODE" in env
    has_task_gpus = not is_per_node and ("SLURM_GPUS_PER_TASK" in env or "gpu" in env.get(TRES_PER_TASK, ""))
    _, _, total_gpus = env.get(TOTAL_GPUS, "").rpartition(":")
    return Sizing(
        memory_per=unit,
        only_memory=only_memory,
        has_task_count="SLURM_NTASKS" in env,
        tasks_per_node=_count(env.get(COUNT_VARIABLES["tasks_per_node"], "")),
        tasks_per_gpu=_count(env.get(COUNT_VARIABLES["tasks_per_gpu"], "")),
        cpus_per_task=_count(env.get(COUNT_VARIABLES["cpus_per_task"], "")),
        cpus_per_gpu=_count(env.get(COUNT_VARIABLES["cpus_per_gpu"], "")),
        total_gpus=0 if is_per_node or has_task_gpus else _count(total_gpus),
        has_task_gpus=has_task_gpus,
        overcommit="SLURM_OVERCOMMIT" in env,
        one_thread_per_core=env.get("SLURM_THREADS_PER_CORE") == "1" or env.get("SLURM_HINT") == "compute_bound",
        is_heterogeneous="FOFOCA_COMPONENTS" in env,
    )


def _count(text: str) -> int:
    return int(text) if text.isdecimal() and len(text) <= 12 else 0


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
    return _9_sizing(spec)


def marked_as_current(spec: JobSpec, is_service: bool) -> JobSpec:
    """Return a new or changed spec whose labels and variables no migration will convert.

    `literal_labels` is set only if that is needed, so that the spec still equals its stored predecessor.
    """
    unmarked = replace(spec, literal_labels=False) if spec.literal_labels else spec
    as_old = upgrade_spec(unmarked, is_service)
    if as_old is unmarked or (as_old.placement, as_old.env, as_old.sizing) == (spec.placement, spec.env, spec.sizing):
        return unmarked
    return replace(spec, literal_labels=True)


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
"""Return a record or definition with all its specs and constraints in the current form."""
