"""API handlers for images, registries and volumes.

Each module serves one resource. Start reading at `images.py`.
"""
