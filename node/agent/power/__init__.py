"""The I/O for sleeping hosts. `scheduler/power/` decides when a host sleeps and wakes."""
