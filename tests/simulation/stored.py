"""Store shrunk plans in regressions/. A seed would not do, because its plan changes with every new route or option."""

from pathlib import Path

import msgspec

from tests.sim.stored_plans import write_fields
from tests.simulation.workload.plan import Plan

DIRECTORY = Path(__file__).with_name("regressions")


def names() -> list[str]:
    return sorted(path.stem for path in DIRECTORY.glob("*.json"))


def load(name: str) -> Plan:
    return msgspec.json.decode((DIRECTORY / f"{name}.json").read_bytes(), type=Plan)


def store(name: str, plan: Plan) -> None:
    write_fields(DIRECTORY / f"{name}.json", msgspec.json.decode(msgspec.json.encode(plan)))
