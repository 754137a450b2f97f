"""Import, store and distribute container images.

Start reading at `ImageStore` in `store.py`, which holds this node's images by digest. `ImageExchange` fetches images
from other nodes, `ImageNames` maps names to digests, and `ImageGarbageCollector` removes unused images.
"""
