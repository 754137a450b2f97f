"""The Python client of Fofoca. It imports no other package of this repository."""
