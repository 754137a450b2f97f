"""Finds devices that are given out one by one, such as GPUs, and remembers which container has which.

Owns the syntax of `resources.extra` for devices, and a file that records which container has which, so that a restarted
agent gives none away twice. Knows only the names of containers.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from node.base import logs
from node.base.host.devices.cdi import DEVICE, KIND, Edits, Kind, device_file
from node.base.host.durable_file import write_durably
from node.base.host.errors import HostError

GPU = "gpu"
TYPE = r"[A-Za-z0-9][A-Za-z0-9._-]{0,30}"
PATHS = r"/dev/[^\s:+]+(?:\+/dev/[^\s:+]+)*"
INSTANCE = rf"(?:{TYPE}:)?(?:{PATHS}|{KIND}(?:={DEVICE})?)"
"""`/dev/fpga0`, `a100:/dev/nvidia0`, `/dev/dri/card0+/dev/dri/renderD128`, `nvidia.com/gpu=0`, `t4:nvidia.com/gpu`."""
BESIDE = {
    "/dev/nvidia": ("/dev/nvidiactl", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools", "/dev/nvidia-modeset"),
    "/dev/dri/": ("/dev/kfd",),
}
"""What goes with each device whose path begins so."""
_WORD = re.compile(rf"(?:({TYPE}):)?(.+)")

log = logs.get("devices")


class NoneFree(HostError):
    """Others have the devices that a container is to have."""


class Instance(msgspec.Struct, frozen=True):
    """One of a resource; `type`: "" where it has none. `source`: as it was written, which tells its maker."""

    source: str
    type: str
    edits: Edits


Instances = Mapping[str, Sequence[Instance]]
"""By the resource's name."""


def read_instances(extra: Mapping[str, str], kinds: Mapping[str, Kind], *, find: bool) -> dict[str, list[Instance]]:
    """Return the instances of each resource that has any: those that are named, and with `find` the GPUs that this host
    describes, where the name is free. What isn't there is left out."""
    by_name = {
        name: [each for word in text.split() for each in _instances(name, word, kinds)]
        for name, text in extra.items()
        if not text.isdigit()
    }
    if find and GPU not in extra:
        by_name[GPU] = [each for kind in _gpus(kinds) for each in _instances(GPU, kind, kinds)]
    return {name: instances for name, instances in by_name.items() if instances}


def _gpus(kinds: Mapping[str, Kind]) -> list[str]:
    """Return the kinds that are GPUs, without those that describe the same ones again: NVIDIA's operator for Kubernetes
    has up to four, one of them with all as one. Whichever tells most devices apart counts."""
    singles = {name: kind.single() for name, kind in kinds.items() if name.endswith(f"/{GPU}")}
    chosen: list[str] = []
    seen: set[str] = set()
    for name in sorted(singles, key=lambda each: (-len(singles[each]), len(each), each)):
        files = [file for each in singles[name] for file in kinds[name].devices[each].devices]
        numbers = {file.rule.rpartition(" ")[0] for file in files}
        if not numbers & seen:
            chosen.append(name)
        seen |= numbers
    return sorted(chosen)


def _instances(name: str, word: str, kinds: Mapping[str, Kind]) -> Iterable[Instance]:
    match = _WORD.fullmatch(word)
    assert match is not None
    type, source = match[1] or "", match[2]
    if source.startswith("/"):
        files = [device_file(path) for path in source.split("+")]
        if all(files):
            beside = [each for start, paths in BESIDE.items() if source.startswith(start) for each in paths]
            more = [device_file(path) for path in beside if Path(path).exists()]
            yield Instance(source, type, Edits(tuple(filter(None, (*files, *more)))))
        return
    kind_name, equals, device = source.partition("=")
    kind = kinds.get(kind_name)
    if kind is None or (equals and device not in kind.devices):
        known = ", ".join(sorted(kinds)) or "none"
        log.warning(
            "ignoring a configured resource",
            resource=name,
            why=f"no CDI file describes {source} (known kinds: {known})",
        )
        return
    for each in [device] if equals else kind.single():
        yield Instance(f"{kind_name}={each}", type, kind.common + kind.devices[each])


def amounts(extra: Mapping[str, str], instances: Instances) -> dict[str, int]:
    """Return how much there is: of a resource, and of each type of it as `gpu/a100`."""
    counts = Counter({name: int(text) for name, text in extra.items() if text.isdigit() and int(text)})
    for name, each in instances.items():
        counts.update(name for _ in each)
        counts.update(f"{name}/{instance.type}" for instance in each if instance.type)
    return dict(counts)


def rules(instances: Instances) -> list[str]:
    return sorted({file.rule for own in instances.values() for each in own for file in each.edits.devices})


class InstancePool:
    """The instances that each container has, by their places in the resource's list."""

    def __init__(self, path: Path, instances: Instances) -> None:
        """Raises HostError for a record that can't be read."""
        self.instances = instances
        self._path = path
        self._owned = self._read()

    def _read(self) -> dict[str, dict[str, list[str]]]:
        try:
            record: dict[str, dict[str, list[str]]] = json.loads(self._path.read_text())
        except FileNotFoundError:
            return {}
        except (OSError, ValueError) as error:
            raise HostError(f"Cannot read the device assignments in {self._path}: {error}.") from error
        return record

    def take(self, holder: str, wanted: Mapping[str, int]) -> dict[str, list[Instance]]:
        """Return the holder's instances, durable when this returns; the same again for one that has some. `wanted`: as
        jobs ask, `gpu` being the number of all. Blocks for a sync. Raises NoneFree, HostError."""
        if holder not in self._owned:
            chosen = {name: self._choose(name, wanted) for name in self.instances if wanted.get(name)}
            self._write({**self._owned, holder: {name: [each.source for each in own] for name, own in chosen.items()}})
        return {name: [self._known(name, source) for source in own] for name, own in self._owned[holder].items()}

    def give_back(self, holder: str) -> None:
        """Idempotent. Blocks for a sync if it had any. Where that can't be written the next agent does it again, for
        nobody of that name is there."""
        if holder in self._owned:
            owned = {name: own for name, own in self._owned.items() if name != holder}
            with suppress(OSError):
                self._write(owned)
            self._owned = owned

    def holders(self) -> tuple[str, ...]:
        return tuple(self._owned)

    def place(self, name: str, instance: Instance) -> int:
        return next(place for place, each in enumerate(self.instances[name]) if each.source == instance.source)

    def _known(self, name: str, source: str) -> Instance:
        instance = next((each for each in self.instances.get(name, ()) if each.source == source), None)
        if instance is None:
            raise HostError(f"Device {source} is no longer configured on this node ({name} in resources.extra).")
        return instance

    def _choose(self, name: str, wanted: Mapping[str, int]) -> list[Instance]:
        taken = {source for own in self._owned.values() for source in own.get(name, ())}
        free = [each for each in self.instances[name] if each.source not in taken]
        chosen: list[Instance] = []
        for each, count in wanted.items():
            if each.startswith(f"{name}/"):
                own = [one for one in free if one.type == each.partition("/")[2]][:count]
                _require(len(own) == count, each, count)
                chosen += own
        rest = [each for each in free if each not in chosen]
        left = Counter(each.type for each in rest)
        rest.sort(key=lambda each: -left[each.type])  # without a type, take instances of the most common one
        chosen += rest[: wanted[name] - len(chosen)]
        _require(len(chosen) >= wanted[name], name, wanted[name])
        return sorted(chosen, key=self.instances[name].index)

    def _write(self, owned: dict[str, dict[str, list[str]]]) -> None:
        write_durably(self._path, json.dumps(owned).encode())
        self._owned = owned


def _require(enough: bool, name: str, count: int) -> None:
    if not enough:
        raise NoneFree(f"Cannot assign {count} of resource {name}: not enough devices are free.")
