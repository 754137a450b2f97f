"""Stores shrunk fault plans as JSON files in regressions/.

A seed generates a different plan whenever the generator changes, so regression tests store the plan itself. To add one
before you fix the bug that a seed has found:

    python -m tests.sim.stored_plans SEED NAME
"""

import json
import sys
from pathlib import Path
from typing import Any

import msgspec

from scheduler.model.config import SchedulerConfig
from sim.faults.plan import FaultKinds, Plan
from sim.faults.shrink import format_shrunk, shrink
from sim.faults.world import run_world

DIRECTORY = Path(__file__).with_name("regressions")


def names() -> list[str]:
    return sorted(path.stem for path in DIRECTORY.glob("*.json"))


def load(name: str) -> Plan:
    """Read a stored plan. Fails if a field has been renamed or removed, which would silently change the plan."""
    stored = json.loads((DIRECTORY / f"{name}.json").read_text())
    plan = msgspec.convert(stored, Plan)
    assert _contains(_as_json(plan), stored), f"{name}.json has fields that Plan does not have; update the file"
    return plan


def store(name: str, plan: Plan) -> None:
    """Write a plan with one line per field, fault and request. Default features and settings are omitted."""
    fields = _as_json(plan)
    for field, default in (("features", _as_json(FaultKinds())), ("config", _as_json(SchedulerConfig()))):
        fields[field] = {key: value for key, value in fields[field].items() if value != default[key]}
    write_fields(DIRECTORY / f"{name}.json", fields)


def write_fields(path: Path, fields: dict[str, Any]) -> None:
    lines = [f"  {json.dumps(field)}: {_format(value)}" for field, value in fields.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def _format(value: Any) -> str:
    if isinstance(value, list) and value and isinstance(value[0], dict):
        return "[\n" + ",\n".join(f"    {json.dumps(element)}" for element in value) + "\n  ]"
    return json.dumps(value)


def _as_json(value: object) -> Any:
    return json.loads(msgspec.json.encode(value))


def _contains(whole: Any, part: Any) -> bool:
    if isinstance(part, dict):
        return all(key in whole and _contains(whole[key], value) for key, value in part.items())
    if isinstance(part, list):
        return len(whole) >= len(part) and all(map(_contains, whole, part))
    return bool(whole == part)


if __name__ == "__main__":
    shrunk = shrink(run_world(int(sys.argv[1])))
    store(sys.argv[2], shrunk.result.plan)
    print(format_shrunk(shrunk))
