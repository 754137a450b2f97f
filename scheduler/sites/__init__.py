"""Sites: scale-to-zero containers that start on the first request, sleep when idle and wake on the next request.

Each site has one controller node, chosen by rendezvous hashing (`rendezvous.py`), which runs the site's container as a
job. Start reading at `SiteController` in `controller.py`, which decides each site's next lifecycle step. `SiteSteps`
performs the steps, `SiteReplacement` replaces containers without downtime, and `SiteState` holds the state of one site.
"""
