"""Decide how the cluster replicates its ledgers in etcd. This package is pure.

`model.py` defines the gossiped and stored records. `founding.py` creates and recovers the etcd cluster. `supervisor.py`
manages one host's member, and `reconciler.py` manages the member list with the steps of `planner.py`. `failover.py`
decides when a node takes over a ledger.

node/ledger/managed_etcd performs the I/O for these state machines, and tests/sim/models/replication.py runs them under
faults.
"""
