"""The mounts that the host prepares for containers: image layers, volumes and secret files.

Start reading at `volumes.py`. `mount_calls.py` wraps the system calls, and `IdmappedMounts` in `idmap.py` maps file
owners into a container's user namespace.
"""
