"""Building blocks that all roles of the scheduler share.

Start reading at `Effects` in `effects.py`, which collects the ledger changes, actions and messages that one event
causes. `Timers` holds the named timers, and `Retransmitter` repeats messages until they are acknowledged. `records.py`
defines the ledger's schema, and `rollout.py` plans the updates of services and sites.
"""
