"""Capacity planning: size a cluster, sweep parameters and forecast the effect of changes.

Start reading at `Cluster` in `cluster.py`, which describes the node types. `sizing.py` finds the smallest cluster that
meets a set of targets, `sweep.py` runs a grid of replays, and `what_if.py` simulates changes to a snapshot of a live
cluster.
"""
