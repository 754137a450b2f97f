"""API handlers that submit, list, update and cancel jobs, and report on the queue and on usage.

Start reading at `job_routes.py`.
"""
