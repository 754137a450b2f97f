"""Translate Docker Compose files into Fofoca services.

Start reading at `document.py`. `yaml_reader.py` parses the file, `loading.py` selects and orders its services, and
`service.py` translates one service.
"""
