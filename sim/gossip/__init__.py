"""Run the real gossip state machine on a simulated network, to measure convergence and failure detection.

Start reading at `GossipWorld` in `world.py`. `run.py` runs the measurements and returns a `GossipReport`.
`converged.py` initializes large clusters without simulating their formation.
"""
