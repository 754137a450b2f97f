"""Read directories of machine usage recordings, with one file per machine and one line per five minutes.

PlanetLab traces (beloglazov/planetlab-workload-traces) have a percentage of one core on each line and no memory data.
Files are named HOST_SITE_SLICE, and all machines of a slice run the same workload.

Bitbrains traces (GWA-T-12 in the Grid Workloads Archive) are CSV files with the provisioned and used cores and memory.
"""

from array import array
from collections.abc import Sequence
from math import ceil
from pathlib import Path
from statistics import median

from scheduler.overcommit.relatives import Relatives, hash_key
from sim.errors import BadTrace
from sim.replay.nodes import Demand
from sim.replay.recorded import Machine
from sim.table_syntax import Row
from sim.tables import first_lines, open_table, read_with_format_detection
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


def read_machines(directory: str | Path) -> tuple[list[Machine], Findings]:
    """Read all recordings in a directory.

    Invalid files are counted in the findings. Raises BadTrace if no file contains a machine.
    """
    findings = Findings(directory)
    machines = list[Machine]()
    samples = 0
    paths = sorted(path for path in Path(directory).rglob("*") if path.is_file() and not path.name.startswith("."))
    if len(paths) > MACHINES_MAX:
        raise BadTrace(
            str(directory), f"the directory has {len(paths)} files, but the limit is {MACHINES_MAX} machines"
        )
    for index, path in enumerate(paths, 1):
        file_findings = Findings(path, strict=True)
        try:
            machine = _read(file_findings)
        except BadTrace as error:
            findings.add(index, f"{path.name}: {error.why}", bool(machines))
            continue
        if not findings.assumed:
            for assumption in file_findings.assumed:  # Other files would repeat them.
                findings.assume(assumption, path.name)
        if machine is None:
            findings.leave_out("no cores or no memory")
            continue
        machines.append(machine)
        samples += len(machines[-1].cpu)
        if samples > SAMPLES_MAX:
            raise BadTrace(str(directory), f"the recordings have more than {SAMPLES_MAX:,} samples")
    if not machines:
        findings.refuse("no machine recording found")
    return machines, findings


def _read(findings: Findings) -> Machine | None:
    """Read one recording. Bitbrains files are recognized by the bracketed units in their column names."""
    head = first_lines(findings.path)
    if not any(map(str.strip, head)):
        raise BadTrace(findings.path, "the file is empty")
    has_header = any("[" in line for line in head)
    return read_with_format_detection(findings, lambda: _bitbrains(findings) if has_header else _planetlab(findings))


def _planetlab(findings: Findings) -> Machine:
    used = array("f")
    with open_text(findings) as lines:
        for index, line in enumerate(lines, 1):
            if line.strip():
                try:
                    used.append(min(1.0, max(0.0, findings.number(line.strip()) / 100)))
                except ValueError as error:
                    raise BadTrace(findings.path, str(error), index) from None
    return Machine(Demand(CORE_MILLI, 0), used, array("f"), _slice(Path(findings.path).name))


def _slice(name: str) -> Relatives:
    words = name.split("_")
    return (hash_key("_".join(words[-2:])),) if len(words) > 3 else ()


def _bitbrains(findings: Findings) -> Machine | None:
    with open_table(findings, BITBRAINS) as table:
        indexes = [table.columns[name] for name in BITBRAINS]

        def parse_row(row: Row) -> Sequence[float]:
            return [findings.number(row[index].strip()) for index in indexes]

        rows = table.read(parse_row)
    if not rows:
        raise BadTrace(findings.path, "the file has no rows below its header")
    core_counts, cpu_percents, capacities_kib, usages_kib = zip(*rows, strict=True)
    cores = median(core_counts)
    memory_kib = median(capacities_kib)
    if not cores or not memory_kib:
        return None
    demand = Demand(round(cores * CORE_MILLI), ceil(memory_kib / 1024))
    return Machine(
        demand,
        cpu=array("f", (min(1.0, max(0.0, percent / 100)) for percent in cpu_percents)),
        memory=array("f", (min(1.0, max(0.0, used_kib / memory_kib)) for used_kib in usages_kib)),
    )
