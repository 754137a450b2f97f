"""Placement: choose the nodes for a task, and explain the choice or why no node fits.

Start reading at `PlacementEngine` in `engine.py`, which home nodes, the queue leader and the simulator all use. It
searches a `ClusterView`, filters nodes with `fit.py` and ranks them with a `Policy` from `score.py`. The `*_index.py`
modules avoid a scan of all nodes. `Diagnosis` counts the reasons why nodes cannot accept a task.
"""
