"""The queue leader role: order the waiting jobs of all home nodes and decide where they start.

Start reading at `QueueLeader` in `leader.py`. `Waitlist` holds the waiting jobs, and `Rank` orders them. Each
`SchedulingPass` places jobs, reserves capacity for blocked jobs and backfills. `PlacementDirectives` sends the
decisions to the home nodes, whose side of the protocol is in `scheduler.home.queue_client`.
"""
