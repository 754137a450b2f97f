"""The device filter of the login profile allows everything except GPUs and the devices that the node assigns."""

import time
from pathlib import Path

import pytest

from node.host.devices import login_devices
from node.host.devices.login_devices import rules_without

DRIVERS = """Character devices:
  1 mem
 10 misc
195 nvidia
195 nvidiactl
226 drm
231 infiniband_verbs
235 kfd
508 nvidia-caps
509 nvidia-caps-imex-channels

Block devices:
  7 loop
235 other
"""


@pytest.fixture(autouse=True)
def drivers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "devices").write_text(DRIVERS)
    monkeypatch.setattr(login_devices, "DRIVERS", tmp_path / "devices")


@pytest.mark.parametrize("assignable", [(), ("c 195:1", "c 508:12")])
def test_gpu_drivers_are_denied_whether_or_not_the_node_lists_gpus(assignable: tuple[str, ...]) -> None:
    assert rules_without(assignable) == ("b *:* rwm", "c 10:* rwm", "c 1:* rwm", "c 231:* rwm", "c 509:* rwm")


def test_driver_that_loads_later_is_allowed_for_later_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    rules_without(())
    login_devices.DRIVERS.write_text(DRIVERS.replace(" 10 misc", "240 other"))
    later_s = time.monotonic() + 1
    monkeypatch.setattr(time, "monotonic", lambda: later_s)
    assert "c 240:* rwm" in rules_without(())


def test_withheld_device_leaves_its_siblings_and_other_drivers() -> None:
    rules = set(rules_without(["c 1:7", "b 7:0"]))
    assert {"c 1:3 rwm", "c 1:5 rwm", "c 10:* rwm", "b 235:* rwm"} <= rules
    assert not {"c 1:7 rwm", "c 1:* rwm", "b *:* rwm", "b 7:* rwm", "b 7:0 rwm", "c 5:0 rwm"} & rules
