"""Gossip: cluster membership, failure detection and replication of each node's published state.

The protocol is SWIM with the Lifeguard extensions, plus anti-entropy. It is a state machine without I/O. The caller
passes packets and the time to `Gossip` and carries out the effects that it returns.

Start reading at `protocol.py`. `probe.py` detects failures, `member_state.py` applies membership changes,
`dissemination.py` and `anti_entropy.py` spread them, and `encryption.py` encrypts all traffic. docs/internals/gossip.md
specifies the protocol.
"""
