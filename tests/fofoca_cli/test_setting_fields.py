"""`fofoca settings set` accepts the fields under their documented names."""

import pytest

from fofoca_cli.commands.settings import _parse_field
from scheduler.model.settings import Partition, Policy, Preemption, Qos


@pytest.mark.parametrize("kind", [Partition, Policy, Preemption, Qos])
def test_every_duration_takes_a_unit(kind):
    durations = [field for field in kind.__struct_fields__ if field.endswith("_s") and not field.endswith("_unix_s")]
    parsed = dict(_parse_field(f"{field.removesuffix('_s')}=5m") for field in durations)
    assert parsed == dict.fromkeys(durations, 300)
