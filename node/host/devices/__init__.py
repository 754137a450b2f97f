"""Discover the host's devices and CPU cores, and assign them to containers.

Start reading at `device_instances.py`, which discovers devices, and `device_pool.py`, which assigns them. `CorePool` in
`cores.py` assigns exclusive cores, and `cdi.py` reads Container Device Interface files.
"""
