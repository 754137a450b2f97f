"""Tests that the table of job options covers exactly the fields of a job."""

from collections.abc import Iterator
from functools import reduce

import msgspec
import pytest

from fofoca_cli.job_body import ENVIRONMENT
from fofoca_cli.options.forms import READERS
from node.api.schema.job_schema import JobBody
from scheduler.model.option_row import API_ONLY, SAME_OPTION
from scheduler.model.options import OPTIONS, SERVICE_OPTIONS, option_for_field
from scheduler.model.spec.gang import Gang, GangAmount
from scheduler.model.spec.health import Health, HttpCheck, ImageHealth
from scheduler.model.spec.life import Life
from scheduler.model.spec.rows import Rows
from scheduler.model.spec.script import Script
from scheduler.model.spec.sizing import Sizing

WHOLE = JobBody(
    gang=Gang(per_task=GangAmount()),
    script=Script(),
    rows=Rows(),
    sizing=Sizing(),
    life=Life(health=Health(http=HttpCheck(80)), image_health=ImageHealth()),
)


def fields(value: msgspec.Struct, above: str = "") -> Iterator[str]:
    for name in value.__struct_fields__:
        yield above + name
        inner = getattr(value, name)
        if isinstance(inner, msgspec.Struct):
            yield from fields(inner, f"{above}{name}.")


def test_option_table_matches_job_fields() -> None:
    covered = {option.field for option in (*OPTIONS, *SERVICE_OPTIONS)}
    within_one_option = {"life.health.http.port", "life.health.http.path"}
    as_of_health = {f"life.image_health.{name}" for name in Health.__struct_fields__}
    assert set(fields(WHOLE)) - within_one_option - as_of_health == covered


def test_every_option_value_format_has_a_parser() -> None:
    apart = {API_ONLY.form, SAME_OPTION.form, ENVIRONMENT}
    assert {option.value.form for option in OPTIONS} - apart == set(READERS)


def test_default_values_require_no_node_features() -> None:
    for option in OPTIONS:
        if option.needs:
            usual = reduce(getattr, option.field.split("."), JobBody())
            assert not usual or option.field == "limits.cpu_period_us"


@pytest.mark.parametrize(
    ("field", "option"),
    [
        ("limits.swap_bytes", "swap"),
        ("files.volumes.name", "volume"),
        ("life.warn_s", "signal"),
        ("life.health.http.port", "health-http"),
        ("limits", ""),
        ("nothing.like_it", ""),
    ],
)
def test_job_field_maps_to_its_command_line_option(field: str, option: str) -> None:
    assert option_for_field(field) == option
