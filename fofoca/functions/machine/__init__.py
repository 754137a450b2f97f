"""The executor's decisions, as a state machine without threads, clocks or I/O.

`Graph` has the calls and their values. It passes each call whose inputs permit that to a `WarmQueue` or a `JobQueue`,
which decide where it runs. Their methods are the events, and append actions to `Graph.actions`. `driver.py` serializes
the events and performs the actions. `tests/fofoca/test_executor_simulation.py` does the same with simulated workers.
"""
