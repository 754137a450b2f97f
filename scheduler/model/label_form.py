"""Convert specs to the form of releases up to 0.4, which kept several options in labels, variables and constraints.

This is the reverse of `migrations.py`. Snapshots use this form because old command lines decode them, and containers
store their allocations in it.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from scheduler.model import migrations as old
from scheduler.model.job import Constraint, JobParts, JobSpec, Operator
from scheduler.model.spec.files import ROOT_TARGET, Secret
from scheduler.model.spec.placement import LABEL_LENGTH_MAX
from scheduler.model.spec_converter import SpecConverter


def in_label_form[T](value: T) -> T:
    """Return a record, message or definition with all its specs converted."""
    return _downgrade(value)


def downgrade_spec(spec: JobSpec, is_service: bool) -> JobSpec:
    """Return a spec in the label form, or unchanged if that form would lose information."""
    converted = _to_label_form(spec)
    if converted is spec or old.upgrade_spec(converted, is_service) == spec:
        return converted
    return spec


def _to_label_form(spec: JobSpec) -> JobSpec:
    files = spec.files
    if not (spec.project or spec.constraints or files.volumes or files.secrets or spec.deploy != _NO_OPTIONS):
        return spec
    volumes = (
        replace(volume, target=old.OLD_ROOT_TARGET) if volume.target == ROOT_TARGET else volume
        for volume in files.volumes
    )
    secrets = (replace(secret, group_id=None, world_readable=False) for secret in files.secrets)
    converted = replace(
        spec,
        project="",
        deploy=_NO_OPTIONS,
        placement=replace(spec.placement, labels=(*spec.placement.labels, *_labels(spec))),
        env=_variables(spec),
        files=replace(files, volumes=tuple(volumes), secrets=tuple(secrets), external_volumes=()),
        constraints=_constraints(spec),
    )
    return spec if converted == spec else converted


def _labels(spec: JobSpec) -> Iterator[str]:
    """Yield the labels in the order of the command line of 0.4, whose redeployment then changes nothing."""
    yield from _list_labels(old.ALIAS_LABEL, "/", spec.deploy.aliases)
    if spec.deploy.may_complete:
        yield old.COMPLETION_LABEL
    if spec.deploy.is_global:
        yield old.GLOBAL_LABEL
    if spec.project:
        yield old.PROJECT_LABEL + spec.project
    volume_hashes = {old.volume_hash(name) for name in spec.files.external_volumes}
    yield from _list_labels(old.EXTERNAL_LABEL, ".", sorted(volume_hashes))
    if secrets := spec.files.secrets:
        yield from _secret_labels(secrets)


def _list_labels(prefix: str, separator: str, values: Iterable[str]) -> list[str]:
    """Return labels that list the values, with as many in each label as fit."""
    labels: list[str] = []
    for value in values:
        if labels and len(labels[-1] + separator + value) <= LABEL_LENGTH_MAX:
            labels[-1] += separator + value
        else:
            labels.append(prefix + value)
    return labels


def _secret_labels(secrets: tuple[Secret, ...]) -> Iterator[str]:
    def mask(flags: Iterable[bool]) -> str:
        """Return a hexadecimal number whose bit N is flag N."""
        return f"{sum(flag << position for position, flag in enumerate(flags)):x}"

    digest = old.secrets_hash(secrets)
    for group in sorted({secret.group_id for secret in secrets if secret.group_id is not None}):
        yield f"{old.GROUP_LABEL}{digest}.{group}.{mask(secret.group_id == group for secret in secrets)}"
    if any(secret.world_readable for secret in secrets):
        yield f"{old.READABLE_LABEL}{digest}.{mask(secret.world_readable for secret in secrets)}"


def _variables(spec: JobSpec) -> tuple[tuple[str, str], ...]:
    def as_variables(name: str, field: str) -> list[tuple[str, str]]:
        paths = getattr(spec.deploy, field)
        return [(name, ":".join(paths))] if paths else []

    anonymous_volumes, image_volumes = (as_variables(name, field) for name, field in old.VOLUME_VARIABLES.items())
    env = sorted((*spec.env, *anonymous_volumes)) if anonymous_volumes else spec.env
    return (*env, *image_volumes)


def _constraints(spec: JobSpec) -> tuple[Constraint, ...]:
    if any(secret.group_id is not None for secret in spec.files.secrets):
        implied = [old.SECRET_ACCESS_CONSTRAINT]
    else:
        implied = []
    if spec.files.root_volume:
        implied.append(old.ROOT_VOLUME_CONSTRAINT)
    return (*map(downgrade_constraint, spec.constraints), *implied)


def downgrade_constraint(constraint: Constraint) -> Constraint:
    label = constraint.label
    values = constraint.values
    match constraint.operator:
        case Operator.STORES:
            return Constraint(label, Operator.IN, (values[0], *(old.VOLUME_PREFIX + value for value in values[1:])))
        case Operator.DOMAINS:
            return Constraint(old.TOPOLOGY_LABEL, Operator.ABSENT, (label, *values))
        case Operator.SIZES:
            return Constraint(old.SIZES_LABEL, Operator.ABSENT, values)
        case _:
            return constraint


_NO_OPTIONS = JobParts().deploy
"""The field's own default. An encoder omits only this object, and not an equal one."""
_downgrade = SpecConverter(downgrade_spec, downgrade_constraint)
