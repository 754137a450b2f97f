"""The LXC implementation of the container runtime.

Start reading at `LxcRuntime` in `runtime.py`. `config.py` generates a container's LXC configuration from the modules
for mounts, networking, limits and security. `WarmContainers` reuses running containers for short tasks.
"""
