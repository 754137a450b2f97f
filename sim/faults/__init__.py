"""Fault simulation: run real scheduler state machines under seeded faults, and check the system's guarantees.

Start reading at `World` in `world.py`. A `Plan` lists the nodes, faults and client requests that a seed generates.
`FaultInjector` applies the faults to each `Host` and to the network, and `Checkers` records each `Violation`.
`shrink.py` reduces a failing plan to a small one.
"""
