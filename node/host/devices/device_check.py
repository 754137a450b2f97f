"""Report the devices that the node does not offer or offers only to some jobs."""

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from node.host.devices.cdi import SPEC_DIRECTORIES, read_kinds
from node.host.devices.device_files import NVIDIA_GPU, host_gpus, named
from node.host.devices.device_instances import GPU, describe_instances
from node.host.devices.nvidia_driver import DriverView
from node.host.preflight.checks import Finding, Severity

MISSING_ADVICE = "load its driver, and generate its CDI spec again after a driver upgrade"
DUPLICATE_ADVICE = "list it only once in resources.extra, and delete outdated CDI specs"
FAULT_ADVICE = "see `nvidia-smi` and the kernel's log. The node offers the GPU again once it has recovered"
SPEC_ADVICE = "install NVIDIA's container toolkit, and run `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml`"
UNLISTED_ADVICE = "if jobs should use them, generate a CDI spec or list them as `gpu` in resources.extra"


def check_devices(
    extra: Mapping[str, str],
    *,
    find: bool,
    driver: DriverView | None = None,
    directories: Sequence[Path] = SPEC_DIRECTORIES,
    root: Path = Path("/"),
) -> Iterator[Finding]:
    """Yield a warning for each withdrawn device, and one for unlisted GPUs. See `describe_instances`."""
    unlisted = host_gpus(root)
    if named(NVIDIA_GPU, unlisted):  # These GPUs also have render nodes, which an entry need not list.
        unlisted = named(NVIDIA_GPU, unlisted)
    described = describe_instances(extra, read_kinds(directories), find=find, driver=driver)
    if driver is not None and driver.error:
        yield Finding("NVIDIA's driver", Severity.WARNING, driver.error, "its GPUs are not offered", FAULT_ADVICE)
    if any(gpu.needs_host_software for gpu in described.get(GPU, ())):
        meaning = "only jobs on the host's software can use the GPUs, and jobs with an image cannot"
        yield Finding("CDI spec", Severity.WARNING, "none for NVIDIA's GPUs", meaning, SPEC_ADVICE)
    for name, instances in described.items():
        for instance in instances:
            unlisted -= {os.path.realpath(path) for path in instance.edits.device_paths}
            if instance.withdrawal_reason:
                advice = FAULT_ADVICE if instance.fault else MISSING_ADVICE
                yield Finding(
                    f"{name} {instance.source}",
                    Severity.WARNING,
                    instance.withdrawal_reason,
                    "the node does not offer this device",
                    DUPLICATE_ADVICE if instance.duplicate_of else advice,
                )
    if unlisted:
        meaning = "jobs cannot open them, unless host.devices or limits.devices shares them"
        yield Finding("unlisted GPUs", Severity.WARNING, ", ".join(sorted(unlisted)), meaning, UNLISTED_ADVICE)
