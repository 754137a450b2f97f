"""Access to the Linux host: its resources, accounts, processes, control groups, devices and mounts.

Start reading at `inventory.py`, which measures the resources that the node can offer. `durable_file.py` writes files
that survive a power failure.
"""
