"""The cluster's settings, such as partitions, limits, licences and reservations, and their effect on jobs.

Start reading at `ClusterSettings` in `store.py`, which is this node's replica. `SettingsReplicator` synchronizes it
with other nodes, and `JobPolicy` applies it to submitted jobs.
"""
