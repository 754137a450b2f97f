"""The cluster's event log.

Each node stores its own events in an `EventLog`. Start reading at `ClusterEvents` in `cluster.py`, which merges the
logs of all nodes. A `Cursor` records a reader's position in each log.
"""
