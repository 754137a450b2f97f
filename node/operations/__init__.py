"""Changes that take several requests, such as a deployment of a project, a snapshot or a drain.

Each is planned as a list of steps. Plans and steps are pure generators of API requests (`program.py`), so they pass the
same admission as any client. `runner.py` stores an operation and performs its steps in the agent, by the life cycle in
`cluster/operations.py`. During an upgrade, the command line performs the same steps itself.
"""
