"""The labels and size of the helper job that exports or imports a volume. The command line imports this module."""

EXPORT_LABEL, IMPORT_LABEL = "fofoca.volume=export", "fofoca.volume=import"
CPU_MILLI, CPU_LIMIT_MILLI, MEMORY_BYTES = 10, 250, 32 << 20
HELPERS_MAX = 4
"""The number of helpers up to which a node admits them even if it is full or drained."""
