"""Placement: choose the nodes for a task, and explain the choice or why no node fits.

Start reading at `NodeChoice` in `choice.py`, which applies a job's rules to a `ClusterView`. `stages.py` adds the
preferences for headroom and against GPU nodes. In each stage, a `PlacementEngine` filters nodes with `fit.py` and ranks
them with a `Policy` from `score.py`. The `*_index.py` modules avoid a scan of all nodes. `Diagnosis` counts the reasons
why nodes cannot accept a task.
"""
