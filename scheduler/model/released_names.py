"""The fields of each strict struct and the values of each enum in the records of release 0.6, by class name.

The command lines of 0.6 and 0.7 decode the records in backups and snapshots, and their requests do not name their
release. Agents therefore reduce those records to these names (`reduction.py`). Never add a name here.
"""

_NAMES = {
    "Account": """users shares tasks_max cpu_milli_max memory_bytes_max jobs_max parent qos default_qos description
        organization members_only coordinators shares_parent resources_max running_jobs_max submitted_jobs_max
        minutes_max budget_decays usage_reset_unix_s job_time_max_s job_resources_max run_minutes_max
        user_running_jobs_max user_submitted_jobs_max""",
    "After": "after afterok afternotok afterany aftercorr",
    "Allowed": "everyone unlimited operators",
    "Association": """shares qos default_qos shares_parent partitions resources_max running_jobs_max
        submitted_jobs_max minutes_max budget_decays usage_reset_unix_s job_time_max_s job_resources_max
        run_minutes_max user_running_jobs_max user_submitted_jobs_max""",
    "Config": "target content sealed executable stored",
    "Content": "digest target file",
    "Dependency": "kind job delay_s task",
    "Deploy": "aliases is_global may_complete volumes image_volumes stop_first ingress no_restart",
    "DiskLimit": "disk read_bytes write_bytes read_ops write_ops",
    "Files": """volumes tmpfs scratch secrets read_only_root root_bytes shm_bytes free_bytes configs volume_files
        uploads artifacts inputs external_volumes resume contents""",
    "Gang": "nodes tasks_per_node within domains_max prefer_within within_wait_s components including",
    "GangComponent": "nodes cpu_milli memory_bytes extra",
    "Health": "command tcp http interval_s timeout_s start_period_s failures_max successes_min unhealthy",
    "HostUser": "name uid gid groups home shell",
    "HttpCheck": "port path host status_min status_max",
    "HugePages": "page bytes",
    "ImageHealth": "off interval_s timeout_s start_period_s failures_max successes_min unhealthy",
    "Input": "job directory",
    "JobKind": "batch service",
    "Licence": "count",
    "Life": """restart backoff_s backoff_max_s health stop_signal warn_signal warn_s warn_alone init terminal
        stdin_open image_health systemd""",
    "Limits": """swap_bytes memory_soft_bytes memory_high_bytes swappiness oom_group guaranteed cpu_weight
        cpu_period_us cores exclusive_cores memory_nodes disk_weight disks devices huge_pages net_class rlimits""",
    "Missed": "last none",
    "Networking": """publish rate_in rate_out mac mtu networks ipv6 open traffic_class hostname hosts sysctls segments
        isolated internal""",
    "Notify": "url mail on",
    "Occasion": "begin end fail requeue",
    "OnLost": "requeue fail single",
    "OnUnhealthy": "restart report",
    "Operator": "in not-in exists absent has within even near at-most stores domains sizes",
    "Overlap": "skip queue replace",
    "Partition": """constraints time_limit_max_s time_limit_default_s priority users accounts open default tier
        billing default_for_services sandbox groups denied_accounts allowed_qos denied_qos qos job_resources_min
        job_resources_max memory_per_cpu_bytes memory_per_node_bytes memory_per_cpu_bytes_max
        memory_per_node_bytes_max preemptible requeue""",
    "Placement": "labels near apart prefer_near prefer_apart per_node spread prefer_spread",
    "Policy": """require_association services service_users freeze resize bursting stop_grace_max_s
        service_stop_grace_max_s python_image python_index nesting builder_image user_images_bytes_max
        isolate_projects batch_lost_grace_s schedule_lost_grace_s""",
    "PreemptMode": "off requeue freeze",
    "Preemption": "mode run_min_s patience_s times_max grace_s",
    "Protocol": "tcp udp",
    "Publish": "port host_port protocol local loopback",
    "Qos": """priority user_resources_max deny_on_limit description preempts usage_factor job_resources_min
        account_resources_max account_running_jobs_max account_submitted_jobs_max resources_max running_jobs_max
        submitted_jobs_max minutes_max budget_decays usage_reset_unix_s job_time_max_s job_resources_max
        run_minutes_max user_running_jobs_max user_submitted_jobs_max""",
    "Queueing": """hold begin_unix_s after after_any unmet nice account partition reservation exclusive singleton
        licences qos worker_pool""",
    "Ranking": "priority_s share_s half_life_s billing",
    "Reservation": "nodes start_unix_s end_unix_s users accounts",
    "Restart": "always on-failure never",
    "Rlimit": "name soft hard",
    "Safety": "refuse_risky final_removal",
    "Scratch": "size_bytes target",
    "Script": "text arguments directory umask stdin stdout stderr append tasks text_at_home title comment file",
    "Secret": "name content sealed user_id stored group_id world_readable",
    "Security": "seccomp capabilities_add capabilities_drop masked_paths user groups sandbox api_access nesting",
    "State": "pending running succeeded failed cancelled lost",
    "Tmpfs": "target size_bytes",
    "Unmet": "keep cancel",
    "User": """account shares tasks_max cpu_milli_max memory_bytes_max jobs_max resources_max running_jobs_max
        submitted_jobs_max minutes_max budget_decays usage_reset_unix_s job_time_max_s job_resources_max
        run_minutes_max""",
    "Volume": "name target folder read_only",
}
RELEASED_NAMES = {kind: frozenset(names.split()) for kind, names in _NAMES.items()}
