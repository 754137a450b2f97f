"""Schedules: jobs that start repeatedly at given times, as with cron.

Start reading at `ScheduleController` in `controller.py`, which starts at most one job for each scheduled time.
`ScheduleRequests` handles users' requests, and `ScheduleTimes` computes the run times. The definitions are replicated
by `scheduler.services.definitions`.
"""
