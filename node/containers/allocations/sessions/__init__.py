"""Exec sessions: additional commands that users run in a task's container.

Start reading at `ExecSessions` in `exec_sessions.py`. `exec_process.py` manages the process that holds each session.
"""
