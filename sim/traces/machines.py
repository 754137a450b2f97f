"""Folders of machines' use: a file a machine, a line for every five minutes.

PlanetLab's (beloglazov/planetlab-workload-traces): a percentage of one core in each line, and nothing of memory. Files
are named HOST_SITE_SLICE; what belongs to one slice does the same work on many hosts.
Bitbrains' (the Grid Workloads Archive's GWA-T-12): CSV with what the machine had and used of cores and memory.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from math import ceil
from pathlib import Path
from statistics import median

from scheduler.overcommit.relatives import Relatives, number_of
from sim.errors import BadTrace
from sim.replay.nodes import Demand
from sim.replay.recorded import Machine
from sim.tables import Row, first_lines, open_table, with_any_decimal
from sim.text_files import Findings, open_text

MACHINES_MAX = 10_000
SAMPLES_MAX = 50_000_000
CORE_MILLI = 1000
BITBRAINS = {
    "cores": ("CPU cores",),
    "cpu": ("CPU usage [%]",),
    "memory": ("Memory capacity provisioned [KB]",),
    "used": ("Memory usage [KB]",),
}


def read_machines(folder: str | Path) -> tuple[list[Machine], Findings]:
    """Read all files of a folder; BadTrace where none has a machine. Files that make no sense are counted."""
    said, machines, samples = Findings(folder), list[Machine](), 0
    paths = sorted(path for path in Path(folder).rglob("*") if path.is_file() and not path.name.startswith("."))
    if len(paths) > MACHINES_MAX:
        raise BadTrace(str(folder), f"the directory has {len(paths)} files, but the limit is {MACHINES_MAX} machines")
    for place, path in enumerate(paths, 1):
        own = Findings(path, strict=True)
        try:
            machine = _read(own)
        except BadTrace as error:
            said.add(place, f"{path.name}: {error.why}", bool(machines))
            continue
        for assumption in () if said.assumed else own.assumed:  # the others will be alike
            said.assume(assumption, path.name)
        if machine is None:
            said.leave_out("no cores or no memory")
            continue
        machines.append(machine)
        samples += len(machines[-1].cpu)
        if samples > SAMPLES_MAX:
            raise BadTrace(str(folder), f"the recordings have more than {SAMPLES_MAX:,} samples")
    if not machines:
        said.refuse("no machine recording found")
    return machines, said


def _read(said: Findings) -> Machine | None:
    """Read one file; its columns are named with their units in brackets, where it has columns."""
    begins = first_lines(said.path)
    if not any(map(str.strip, begins)):
        raise BadTrace(said.path, "the file is empty")
    named = any("[" in line for line in begins)
    return with_any_decimal(said, lambda: _bitbrains(said) if named else _planetlab(said))


def _planetlab(said: Findings) -> Machine:
    used = array("f")
    with open_text(said) as lines:
        for place, line in enumerate(lines, 1):
            if line.strip():
                try:
                    used.append(min(1.0, max(0.0, said.number(line.strip()) / 100)))
                except ValueError as error:
                    raise BadTrace(said.path, str(error), place) from None
    return Machine(Demand(CORE_MILLI, 0), used, array("f"), _slice(Path(said.path).name))


def _slice(name: str) -> Relatives:
    words = name.split("_")
    return (number_of("_".join(words[-2:])),) if len(words) > 3 else ()


def _bitbrains(said: Findings) -> Machine | None:
    with open_table(said, BITBRAINS) as table:
        places = [table.places[name] for name in BITBRAINS]

        def take(row: Row) -> Sequence[float]:
            return [said.number(row[place].strip()) for place in places]

        rows = table.read(take)
    if not rows:
        raise BadTrace(said.path, "the file has no rows below its header")
    cores, memory_kib = median(row[0] for row in rows), median(row[2] for row in rows)
    if not cores or not memory_kib:
        return None
    demand = Demand(round(cores * CORE_MILLI), ceil(memory_kib / 1024))
    return Machine(
        demand,
        array("f", (min(1.0, max(0.0, row[1] / 100)) for row in rows)),
        array("f", (min(1.0, max(0.0, row[3] / memory_kib)) for row in rows)),
    )
