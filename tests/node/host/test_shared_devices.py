"""Jobs of local accounts get the shared devices that their user can open on the host."""

import os
import stat

import pytest

from node.host.devices import shared_devices as module
from node.host.devices.device_instances import DevicesUnavailable
from node.host.devices.shared_devices import shared_devices
from scheduler.model.spec.user import HostUser

ANA = HostUser(name="ana", uid=1000, gid=1000, groups=(44,))


@pytest.mark.root(confined=True)
def test_job_on_host_network_gets_infiniband_with_the_access_of_its_user(tmp_path, monkeypatch):
    for name, mode, group in (("grouped", 0o640, 44), ("umad0", 0o600, 0), ("uverbs0", 0o666, 0)):
        os.mknod(tmp_path / name, stat.S_IFCHR, os.makedev(1, 3))
        os.chown(tmp_path / name, 0, group)
        (tmp_path / name).chmod(mode)
    monkeypatch.setattr(module, "INFINIBAND", str(tmp_path))
    devices = shared_devices(None, ANA, host_network=True)
    assert [(device.path.name, device.rule) for device in devices] == [("grouped", "c 1:3 r"), ("uverbs0", "c 1:3 rw")]
    assert shared_devices(None, ANA, host_network=False) == shared_devices((), ANA, host_network=True) == ()


def test_job_does_not_start_without_a_configured_device():
    with pytest.raises(DevicesUnavailable, match=r"/dev/absent \(host.devices\)"):
        shared_devices(("/dev/null", "/dev/absent"), ANA, host_network=False)


def test_empty_infiniband_directory_does_not_stop_jobs(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "INFINIBAND", str(tmp_path))
    assert shared_devices(None, ANA, host_network=True) == ()
