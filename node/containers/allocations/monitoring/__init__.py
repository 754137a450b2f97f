"""Monitor the health, memory use and disk use of running containers.

Start reading at `HealthChecker` in `health.py`. `MemoryWatch` and `DiskWatch` detect memory and disk shortages.
"""
