"""API handlers for the workloads that create jobs on their own: services, sites and schedules.

Each module serves one resource. Start reading at `service_routes.py`.
"""
