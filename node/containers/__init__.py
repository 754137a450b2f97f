"""Run tasks in containers, and provide their images, networks and volumes.

Start reading at `AllocationRunner` in `allocations/runner.py`. It uses `runtime/` to run containers, and `images/`,
`network/` and `volumes/` to prepare them.
"""
