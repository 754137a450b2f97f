"""Communication between nodes: gossip, remote procedure calls and replicated tables.

Start reading at `GossipService` in `gossip.py`, which runs the `cluster` state machine on real sockets, and at
`Peers` in `rpc.py`, which calls other nodes. `SharedMap` is a map that is replicated to all nodes.
"""
