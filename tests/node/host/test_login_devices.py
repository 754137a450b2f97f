"""The device filter of the login profile allows everything except the devices that the node assigns."""

from pathlib import Path

from node.host.devices.cdi import Device
from node.host.devices.login_devices import EVERY_DEVICE, rules_without


def test_without_assignable_devices_all_are_allowed():
    assert rules_without(()) == EVERY_DEVICE


def test_withheld_device_leaves_its_siblings_and_other_drivers():
    rules = rules_without([Device(Path("/dev/full"), "c 1:7 rwm")])
    assert {"c 1:3 rwm", "c 1:5 rwm", "c 5:* rwm"} <= set(rules)
    assert not {"c 1:7 rwm", "c 1:* rwm", *EVERY_DEVICE} & set(rules)
