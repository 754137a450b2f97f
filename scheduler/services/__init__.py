"""Services: long-running workloads with a desired number of instances, rolling updates and rollbacks.

Each service has one controller node, and each instance is a job. Start reading at `ServiceController` in
`controller.py`. `ServiceRequests` handles users' requests, `Definitions` replicates the definitions to every node, and
`InstanceTable` lists the instances that DNS and published ports route to.
"""
