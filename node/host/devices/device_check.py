"""Report the GPUs and other devices that the node does not offer because they lack files or are listed twice."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from node.host.devices.cdi import SPEC_DIRECTORIES, read_kinds
from node.host.devices.device_instances import describe_instances
from node.host.preflight.checks import Finding, Severity

MISSING_ADVICE = "load its driver, and generate its CDI spec again after a driver upgrade"
DUPLICATE_ADVICE = "list it only once in resources.extra, and delete outdated CDI specs"


def check_devices(
    extra: Mapping[str, str], *, find: bool, directories: Sequence[Path] = SPEC_DIRECTORIES
) -> Iterator[Finding]:
    """Yield a warning for each withdrawn device. The arguments are those of `describe_instances`."""
    for name, instances in describe_instances(extra, read_kinds(directories), find=find).items():
        for instance in instances:
            if instance.withdrawal_reason:
                advice = DUPLICATE_ADVICE if instance.duplicate_of else MISSING_ADVICE
                yield Finding(
                    f"{name} {instance.source}",
                    Severity.WARNING,
                    instance.withdrawal_reason,
                    "the node does not offer this device",
                    advice,
                )
