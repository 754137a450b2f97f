"""Create a system container from an existing LXC container. Only `fofoca container create` imports this package."""
