"""Overcommit: predict the actual resource usage of tasks, so that a node can commit more than its capacity.

Start reading at `NodeOvercommit` in `node.py`, which computes how much a node may commit. `PeakEstimator` predicts CPU
peaks, and `MemoryEstimator` predicts memory peaks. `relief.py` chooses the task to stop when the node is nearly out of
memory.
"""
