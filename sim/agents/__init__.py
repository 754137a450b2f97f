"""Run complete scheduler state machines on virtual hosts, to replay traces through the agents' real logic.

Start reading at `Machines` in `machines.py`, which models the network and the containers. `ManyHomes` replays a batch
trace through several home nodes, and `AgentGossip` adds the real gossip protocol.
"""
