"""The program that runs function calls in a task. Only this process and the client unpickle anything.

The executor uploads this package under another name, so the task needs nothing but Python. Its modules therefore use
relative imports, and import nothing else from Fofoca. They avoid `typing` and import other slow modules late, because
those imports take longer than many calls. `layout.py` describes the task's files.
"""
