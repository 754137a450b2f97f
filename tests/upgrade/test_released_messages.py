"""The second release can decode the messages about services that nodes exchange, or the new option is marked as
unsupported.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from scheduler.model.codec import encode
from scheduler.model.job import JobSpec
from scheduler.model.messages import ServiceUpdate
from scheduler.model.options import OPTIONS, Option
from scheduler.model.service import Service, ServiceEntry, ServiceVersion
from scheduler.model.spec.files import Config
from scheduler.model.spec.health import ImageHealth
from scheduler.model.spec.transfers import Input
from scheduler.placement.requirements import requirements
from tests.scheduler.services.test_services import WEB
from tests.upgrade import released

READ = """
import sys
from scheduler.model.errors import BadMessage
from scheduler.model.messages import decode
for line in sys.stdin:
    try:
        decode(bytes.fromhex(line), 1 << 20)
        print("read")
    except BadMessage:
        print("refused")
"""
SAMPLES: dict[str, Any] = {
    "files.configs": (Config("/etc/app.conf", sealed=b"sealed"),),
    "files.volume_files": ("/etc/app.conf",),
    "life.image_health": ImageHealth(off=True),
    "security.groups": ("video",),
    "networking.sysctls": ("net.core.somaxconn=1024",),
    "files.uploads": (f"sha256:{'0' * 64}",),
    "files.artifacts": ("out.txt",),
    "files.inputs": (Input(1001),),
    "networking.hosts": ("db=10.0.0.1",),
}
SERVICE_OPTIONS = [each for each in OPTIONS if each.field != "retries"]
"""Only a batch job's home node reads `retries`."""


def spec_using(option: Option) -> JobSpec:
    """Return a service's spec with an option that the first release does not support."""
    part, _, field = option.field.partition(".")
    old = getattr(WEB, part)
    usual = getattr(old, field)
    value = SAMPLES.get(option.field, {bool: True, int: 1 << 20, str: "web"}.get(type(usual)))
    assert value not in (None, usual), f"{option.field} needs a sample"
    return replace(WEB, **{part: replace(old, **{field: value})})


def encode_service(spec: JobSpec) -> str:
    service = Service("ana", "web", 1, "n1", (ServiceVersion(1, spec),), 1)
    (message,) = encode([ServiceUpdate(ServiceEntry("ana/web", 2, 1, service))])
    return message.hex()


def test_second_release_decodes_only_the_service_options_that_it_supports(tmp_path: Path) -> None:
    if error := released.export(tmp_path, released.COMMITS[1]):
        pytest.skip(error)
    later = [each for each in SERVICE_OPTIONS if each.since > 1]
    done = subprocess.run(
        [sys.executable, "-c", READ], input="\n".join([encode_service(WEB),
            *(encode_service(spec_using(each)) for each in later)]),
        env=released.environment(tmp_path), cwd=tmp_path, capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    plain, *read = done.stdout.split()
    assert plain == "read"
    assert {each.field: each.since > 2 for each in later} == {
        each.field: result == "refused" for each, result in zip(later, read, strict=True)
    }


@pytest.mark.parametrize("option", [each for each in SERVICE_OPTIONS if each.since > 2], ids=lambda each: each.field)
def test_newest_service_option_requires_node_that_supports_it(option: Option) -> None:
    assert option.needs is not None
    label, ability = option.needs
    assert (label, (ability,)) in [(each.label, each.values) for each in requirements(spec_using(option))]
