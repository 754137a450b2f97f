"""Store the uploads and artifacts of jobs, and copy them between nodes.

`store.py` holds one node's archives, and `exchange.py` locates, fetches and replicates them. The image store is not
used, because images are shared by all users, unpacked on arrival and evicted when space is needed.
"""
