"""API handlers that act on a task's container: logs, exec sessions, signals and job steps.

Start reading at `task_logs.py`.
"""
