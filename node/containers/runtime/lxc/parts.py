"""The state that the parts of the LXC runtime share."""

from dataclasses import dataclass

from node.containers.runtime.index import ContainerIndex
from node.containers.runtime.lxc.cgroup_joiner import CgroupJoiner
from node.containers.runtime.lxc.paths import HostFacts
from node.containers.runtime.lxc.shared_files import SharedFiles
from node.containers.runtime.lxc.warm_containers import WarmContainers
from node.host.cgroups import Cgroups


@dataclass(frozen=True)
class LxcParts:
    index: ContainerIndex
    program: tuple[str, ...]
    """The command that starts a supervisor."""
    cgroups: Cgroups
    joiner: CgroupJoiner
    warm: WarmContainers
    files: SharedFiles
    host: HostFacts
