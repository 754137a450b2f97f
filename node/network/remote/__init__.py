"""Connections and task names between the containers of different nodes.

`cluster/address_book.py` explains the protocol and makes its decisions. Start reading at `exchanges.py`.
"""
