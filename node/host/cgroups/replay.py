"""Describe how a container's cgroups were created, so that another program can create more groups like them."""

from collections.abc import Iterator

from node.host.cgroups.files import read
from node.host.cgroups.groups import PAYLOAD, Cgroups
from node.host.cgroups.limits import Limits


def creation_steps(cgroups: Cgroups, name: str, limits: Limits) -> Iterator[str]:
    """Yield the steps with which `Cgroups.create` has created and verified the groups of the container `name`.

    A step is the path of a group to create, or a file's path and the value to write, separated by a space. The limits
    must not include any that are summed in the ancestors (see `Cgroups.has_summed_limits`). Raises OSError on failure.
    """
    for hierarchy, group in zip(cgroups.layout.hierarchies, cgroups.directories(name), strict=True):
        if not group.exists():
            continue
        yield str(group)
        if hierarchy.unified and (enabled := read(group / "cgroup.subtree_control").split()):
            yield f"{group}/cgroup.subtree_control {' '.join(f'+{controller}' for controller in enabled)}"
        yield f"{group}/{PAYLOAD}"
        if "devices" in hierarchy.controllers and not hierarchy.unified:
            yield f"{group}/{PAYLOAD}/devices.deny a"
            rules = read(group / PAYLOAD / "devices.list").splitlines()
            yield from (f"{group}/{PAYLOAD}/devices.allow {rule}" for rule in rules)
    yield from (f"{file} {text.strip()}" for file, text in cgroups.applied_writes(name, limits))
