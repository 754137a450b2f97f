"""Client-side code that the `fofoca` command and the Slurm commands share.

`connect.py` selects the cluster. `waiting.py`, `task_pages.py`, `exec_session.py` and `attach.py` implement the
operations that take several requests. These modules must import quickly, because scripts call commands in loops.
"""
