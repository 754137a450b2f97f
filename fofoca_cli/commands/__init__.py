"""The commands of `fofoca`, with one module per command or command group.

`grammar.py` maps each command to its module, which is imported only when the command is used.
"""
