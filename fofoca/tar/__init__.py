"""The reader of all untrusted tar archives: images, uploads, artifacts, volumes and `fofoca job cp`.

Start at `TarReader` in `reader.py`. `extraction.py` creates files from its members. The package uses only the standard
library and has no deferred imports, because helper processes load it before they enter a container or a volume.
"""
