"""Each module starts one feature's background tasks, and supplies the components for its routes and calls."""
