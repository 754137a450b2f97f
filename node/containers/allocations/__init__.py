"""Run the allocations that the scheduler has admitted on this node.

Start reading at `AllocationRunner` in `runner.py`, which takes a container from preparation to removal.
`container_spec.py` translates a job into a `ContainerSpec`, and `RunnerServices` lists the runner's collaborators.
"""
