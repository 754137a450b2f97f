"""The lowest layer of `node`: errors, logging, value syntax and shared HTTP code.

Start reading at `errors.py`, which defines the errors that users see. Every command loads parts of this package, so
its `__init__.py` files import nothing.
"""
