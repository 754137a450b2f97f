"""The executor role: admit, start and stop task attempts on this node, and report on them to their home nodes.

Start reading at `Executor` in `executor.py`. `Admission` decides whether an attempt may start, `NodeCapacity` tracks
the free capacity, and `NodeReporter` publishes it. The `*_guard.py` modules protect the node when it runs short of CPU,
memory or disk space. The components share the state in `part.py`.
"""
