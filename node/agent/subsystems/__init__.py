"""Each module starts one subsystem's background tasks, and supplies the components for its routes and calls."""
