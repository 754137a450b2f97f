"""Route the addresses and ports of services to their instances.

Start reading at `ServiceAddresses` in `service_addresses.py`. `service_ports.py` and `loopback_ports.py` handle
published ports.
"""
