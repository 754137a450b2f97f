"""The agent: the daemon that runs on every node.

Start reading at `Agent` in `agent.py`, which starts and stops all components. `Assembly` in `assembly.py` constructs
them, `features/` connects them to the API, and `ActionHandlers` in `actions.py` executes the scheduler's actions.
"""
