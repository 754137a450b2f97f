"""Compare the resources that the jobs of a history were allocated with those that they used."""

from collections import defaultdict
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from sim.planning.gpu_sizes import GpuSizes
from sim.planning.scenario import Scenario
from sim.replay.workload import SLICE, UNMEASURED

RESOURCES = {
    "cpu": ("core hours", "CPU time"),
    "memory": ("GiB hours", "memory at their peak"),
    "gpu": ("GPU hours", "GPU time"),
    "gpu_memory": ("GPU GiB hours", "GPU memory at their peak"),
}
"""The unit of each resource, and its name in a sentence."""
ROWS_MAX = 10
ALL = "all", ""
KINDS = "partition", "account"


@dataclass(slots=True)
class Use:
    """The hours of one resource. `measured` is the part of `allocated` to which `used` refers."""

    allocated: float = 0.0
    measured: float = 0.0
    used: float = 0.0

    @property
    def utilisation(self) -> float | None:
        return self.used / self.measured if self.measured else None

    @property
    def coverage(self) -> str:
        return f" ({self.measured / self.allocated:.0%} measured)" if self.measured < 0.995 * self.allocated else ""


class Waste(NamedTuple):
    """The use of each resource by all jobs (`ALL`), by ("partition", name) and by ("account", name)."""

    groups: dict[tuple[str, str], dict[str, Use]]
    assumption: str

    def sentences(self) -> list[str]:
        """Return a summary, which is empty if the history has no measurements."""
        total = self.groups.get(ALL, {})
        measured = [(name, total[name]) for name in RESOURCES if name in total and total[name].measured]
        if not measured:
            return []
        shares = (f"{use.utilisation:.0%} of the {RESOURCES[name][1]}{use.coverage}" for name, use in measured)
        sentences = [f"Of their allocations, jobs used {', '.join(shares)}."]
        resource = "gpu" if "gpu" in dict(measured) else measured[0][0]
        accounts = [(name, uses.get(resource, Use())) for name, uses in self._of_kind("account")]
        name, use = max(accounts, key=lambda pair: pair[1].measured - pair[1].used, default=("", Use()))
        if use.used < use.measured and use.allocated < total[resource].allocated:
            share = f"{use.allocated / total[resource].allocated:.0%} of the {RESOURCES[resource][0]}"
            sentences.append(f"Account {name} wastes most, with {share} at a utilisation of {use.utilisation:.0%}.")
        return [*sentences, f"{self.assumption[0].upper()}{self.assumption[1:]}."] if self.assumption else sentences

    def tables(self) -> list[tuple[str, list[str], list[list[str]]]]:
        """Return the title, columns and rows of a table of the largest groups, unless nothing was measured."""
        if not self.sentences():
            return []
        total = self.groups[ALL]
        resources = [name for name in RESOURCES if name in total]
        groups = [("all jobs", total)]
        for kind in KINDS:
            groups += [(f"{kind} {name}", uses) for name, uses in self._of_kind(kind)[:ROWS_MAX]]
        rows = [[label, *(cell for name in resources for cell in _cells(uses.get(name)))] for label, uses in groups]
        columns = [text for name in resources for text in (RESOURCES[name][0], "used")]
        return [("Allocated and used", ["", *columns], rows)]

    def document(self) -> dict[str, Any]:
        groups = {f"{kind}s": {name: _figures(uses) for name, uses in self._of_kind(kind)} for kind in KINDS}
        return {"all": _figures(self.groups.get(ALL, {})), **groups, "assumed": self.assumption}

    def _of_kind(self, wanted: str) -> list[tuple[str, dict[str, Use]]]:
        """Return the named groups of a kind, starting with the largest share of any resource."""
        groups = ((name, uses) for (kind, name), uses in self.groups.items() if kind == wanted and name)
        total = self.groups.get(ALL, {})
        return sorted(groups, key=lambda pair: -max(use.allocated / total[k].allocated for k, use in pair[1].items()))


def _figures(uses: dict[str, Use]) -> dict[str, dict[str, float | None]]:
    return {
        name: asdict(use) | {"used": use.used if use.measured else None, "utilisation": use.utilisation}
        for name, use in uses.items()
    }


def _cells(use: Use | None) -> tuple[str, str]:
    if use is None:
        return "", ""
    return f"{use.allocated:,.0f}", f"{use.utilisation:.0%}{use.coverage}" if use.measured else "unknown"


def waste_of(scenario: Scenario) -> Waste:
    """Add up the history of a scenario. MIG slices are not GPUs of a known size, so they do not count."""
    work = scenario.source.workload
    sizes = GpuSizes(scenario)
    default = scenario.default_partition
    groups: dict[tuple[str, str], dict[str, Use]] = defaultdict(lambda: defaultdict(Use))
    for index, run_s in enumerate(work.run_s):
        job = work.details_of(index)
        usage = work.usage[index] if work.usage else UNMEASURED
        cores = job.cpu_milli / 1000 or work.needs[index]
        amounts = [("cpu", cores, usage.cpu), ("memory", job.memory_mib / 1024, usage.memory)]
        if job.gpus and not SLICE.fullmatch(job.gpu_model):
            peak_mib = usage.gpu_memory_mib
            mib = job.gpu_memory_mib or sizes.smallest_mib(job, peak_mib or 0) * job.gpu_amount / job.gpus
            amounts.append(("gpu", job.gpu_amount, usage.gpu and usage.gpu * job.gpus / job.gpu_amount))
            amounts.append(("gpu_memory", mib * job.gpus / 1024, peak_mib and mib and peak_mib / mib))
        for name, amount, share in amounts:
            hours = amount * run_s / 3600
            for group in (ALL, ("partition", job.partition or default), ("account", job.account)) if hours else ():
                use = groups[group][name]
                use.allocated += hours
                if share is not None:
                    use.measured += hours
                    use.used += hours * min(1.0, share)
    return Waste({group: dict(uses) for group, uses in groups.items()}, sizes.assumption)
