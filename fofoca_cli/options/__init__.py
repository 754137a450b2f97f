"""Convert command-line options, batch scripts and service files into job options.

Start with `job.py`, which builds the click options from the scheduler's option table. `forms.py` parses the values.
`script.py` reads batch scripts, and `service_file.py` reads service files. The `compose` package translates Docker
Compose files.
"""
