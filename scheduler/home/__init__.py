"""The home role: accept jobs, get their tasks placed, and own their records.

Start reading at `Home` in `home.py` and at the task lifecycle in `lifecycle.py`. `Intake` accepts a submission as a
`Job`. `FastPath` places it immediately if no job is waiting, and otherwise `QueueClient` reports it to the queue
leader. `Attempts` tracks the placed attempts, and `NodeResponses` handles their results. The components change tasks
only through `TaskActions`.
"""
