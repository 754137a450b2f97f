"""The rules by which the fault simulation, the simulation of whole agents and the endurance test judge a cluster.

The rules take observations of containers. They use the scheduler's data types, but none of its decisions.
"""
