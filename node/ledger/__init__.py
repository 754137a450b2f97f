"""The ledger: the durable store for a node's jobs, allocations and other scheduler state.

Start reading at `protocol.py`, which defines the `Ledger` interface and its guarantees. `SqliteLedger` stores a ledger
in a local file, and `EtcdLedger` stores it in etcd so that it survives the loss of the host. `HomeRecord` combines the
two and migrates between them, and `open_ledger` in `factory.py` is the entry point. The other modules handle backups,
damage detection and repair.
"""
