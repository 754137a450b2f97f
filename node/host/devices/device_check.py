"""Report the devices that the node does not offer because they lack files, are listed twice or are not listed."""

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from node.host.devices.cdi import SPEC_DIRECTORIES, read_kinds
from node.host.devices.device_files import NVIDIA_GPU, host_gpus, named
from node.host.devices.device_instances import describe_instances
from node.host.preflight.checks import Finding, Severity

MISSING_ADVICE = "load its driver, and generate its CDI spec again after a driver upgrade"
DUPLICATE_ADVICE = "list it only once in resources.extra, and delete outdated CDI specs"
UNLISTED_ADVICE = "if jobs should use them, generate a CDI spec or list them as `gpu` in resources.extra"


def check_devices(
    extra: Mapping[str, str], *, find: bool, directories: Sequence[Path] = SPEC_DIRECTORIES, root: Path = Path("/")
) -> Iterator[Finding]:
    """Yield a warning for each withdrawn device, and one for unlisted GPUs. See `describe_instances`."""
    unlisted = host_gpus(root)
    if named(NVIDIA_GPU, unlisted):  # These GPUs also have render nodes, which an entry need not list.
        unlisted = named(NVIDIA_GPU, unlisted)
    for name, instances in describe_instances(extra, read_kinds(directories), find=find).items():
        for instance in instances:
            unlisted -= {os.path.realpath(path) for path in instance.edits.device_paths}
            if instance.withdrawal_reason:
                advice = DUPLICATE_ADVICE if instance.duplicate_of else MISSING_ADVICE
                yield Finding(
                    f"{name} {instance.source}",
                    Severity.WARNING,
                    instance.withdrawal_reason,
                    "the node does not offer this device",
                    advice,
                )
    if unlisted:
        meaning = "jobs cannot open them, unless host.devices or limits.devices shares them"
        yield Finding("unlisted GPUs", Severity.WARNING, ", ".join(sorted(unlisted)), meaning, UNLISTED_ADVICE)
