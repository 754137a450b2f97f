"""Run tasks in containers.

Start reading at `AllocationRunner` in `allocations/runner.py`. It uses `runtime/` to run containers, and `node.images`,
`node.network` and `node.volumes` to prepare them.
"""
