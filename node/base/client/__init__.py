"""A small synchronous client of the agent for the command line, without an HTTP library."""
