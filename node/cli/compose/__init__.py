"""Translate Docker Compose files into Fofoca services.

Start reading at `document.py`. `yaml_reader.py` parses the file, and `ComposeService` in `service.py` translates one
service.
"""
