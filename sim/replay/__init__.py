"""Replay workloads against a single planner that has a complete, current view of the cluster.

There are three entry points. `replay_jobs` in `jobs.py` queues the batch jobs of a `Workload` with a `Planner`. `place`
in `tasks.py` places tasks on individual nodes with a `Policy`. `overcommit` in `overcommit.py` simulates overcommitted
nodes. `AgentsQueue` adapts the agents' real queue to the `Planner` interface.
"""
