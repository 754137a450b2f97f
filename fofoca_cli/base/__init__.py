"""The lowest layer of the commands: the terminal, the caller's environment, and requests that the lab needs too."""
