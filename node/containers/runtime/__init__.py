"""Start, supervise and remove containers.

Start reading at `ContainerSpec` in `spec.py` and `Runtime` in `runtime.py`. `LxcRuntime` in `lxc/` runs LXC
containers, and `ProcessRuntime` runs plain processes on hosts without LXC. `factory.py` chooses between them.
"""
