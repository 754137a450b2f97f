"""Discover the host's devices and CPU cores, and assign them to containers.

Start reading at `DevicePool` in `device_instances.py`. `CorePool` in `cores.py` assigns exclusive cores, and
`cdi.py` reads Container Device Interface files.
"""
