"""During an upgrade, the encoder writes no field that is at its default."""

import msgspec
import pytest
from msgspec.structs import replace

from scheduler.model.cluster_version import CURRENT, PREVIOUS, ActiveVersion
from scheduler.model.encoding import Encoder
from scheduler.model.job import JobRecord, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.settings import Policy, SettingEntry
from scheduler.model.spec.gang import Gang

SPEC = JobSpec("job", ("true",), Resources(100, 1 << 24), gang=Gang(nodes=2))
RECORD = JobRecord(1001, "ana", SPEC, 0.0)
SETTING = SettingEntry("policy/default", 1, 1, Policy())


def deep_copy(value):
    """Return an equal value that shares no struct with the original, and so none with a default."""
    if not isinstance(value, msgspec.Struct):
        return value
    return replace(value, **{name: deep_copy(getattr(value, name)) for name in value.__struct_fields__})


@pytest.mark.parametrize("value", [SPEC, RECORD, SETTING], ids=lambda value: type(value).__name__)
@pytest.mark.parametrize("wrap", [lambda value: value, lambda value: [(value,)], lambda value: {"key": value}])
def test_copies_of_defaults_are_omitted(value, wrap):
    encoder = Encoder(ActiveVersion(PREVIOUS))
    assert encoder.encode(wrap(deep_copy(value))) == msgspec.msgpack.encode(wrap(value))


def test_conversion_ends_when_the_version_rises():
    version = ActiveVersion(PREVIOUS)
    encoder = Encoder(version)
    record = deep_copy(RECORD)
    assert encoder.convert(record) is not record

    version.rise_to(CURRENT)

    assert encoder.convert(record) is record
