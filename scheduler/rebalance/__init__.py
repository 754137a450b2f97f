"""Plan the moves of service instances that repair a placement. The planner reads only the hosts' inventories."""
