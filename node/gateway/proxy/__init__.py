"""The gateway's HTTP/1.1 reverse proxy, which routes each request to a site and wakes the site if it is asleep.

Start reading at `connection.py`, which serves one client. `site_waker.py` finds and wakes the site, `forwarding.py`
connects to its container and retries, and `exchange.py` streams the request and the response.
"""
