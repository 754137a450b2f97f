"""Run the scheduler state machine against the ledger, the network and the clock.

Start reading at `SchedulerDriver` in `driver.py`, which feeds events to the scheduler, commits its writes and
dispatches its actions. `Outbox` sends its messages to other nodes, and `HomeService` is its interface for the API.
"""
