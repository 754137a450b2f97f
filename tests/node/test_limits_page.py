"""Tests that the limits in the documentation match the constants in the code."""

import re
from pathlib import Path

from fofoca_cli.commands import settings
from fofoca_cli.compose import document, values, yaml_reader
from fofoca_cli.options import environment
from node.base.notation import toml_files
from node.config.agent import AgentConfig
from node.peers.events.log import OTHER_EVENTS_SHARE
from node.volumes import registry, transfers
from scheduler import text_encoding
from scheduler.home import retention
from scheduler.model import job, job_id, messages, service
from scheduler.model.spec import files, gang, networking, placement, queueing, script
from scheduler.settings import store

CONFIG = AgentConfig()
NUMBERS = {
    "Node numbers": [job_id.NODE_NUMBER_MAX],
    "Entries in the cluster settings": [store.ENTRIES_MAX],
    "Size of an API request body": [CONFIG.api.body_bytes_max >> 20],
    "Size of an image upload": [CONFIG.api.image_bytes_max >> 30],
    "Jobs in one submission": [messages.BATCH_MAX],
    "Tasks in an array": [job.MAX_TASKS_PER_JOB],
    "Nodes in a gang": [gang.GANG_NODES_MAX],
    "Tasks in a gang": [gang.GANG_TASKS_MAX],
    "Size of a script": [script.TEXT_BYTES_MAX >> 20],
    "Volumes of a job": [files.MOUNTS_MAX],
    "Secrets of a job": [files.SECRETS_MAX],
    "Config files of a job": [files.SECRETS_MAX],
    "Size of a secret or config file": [files.SECRET_BYTES_MAX >> 10],
    "Published ports of a job": [networking.PORTS_MAX],
    "Additional networks of a job": [networking.NETWORKS_MAX],
    "Dependencies of a job": [queueing.DEPENDENCIES_MAX],
    "Placement rules of each kind": [placement.RULES_MAX],
    "Services in a cluster": [messages.SERVICES_MAX],
    "Instances of a service": [service.REPLICAS_MAX],
    "Schedules in a cluster": [messages.SCHEDULES_MAX],
    "Sites that one node manages": [CONFIG.gateway.sites_max],
    "Sites of one user": [CONFIG.gateway.sites_per_user_max],
    "Volumes in a cluster": [registry.VOLUMES_MAX],
    "Volumes of one user": [registry.VOLUMES_PER_OWNER_MAX],
    "Volume transfers on a node": [transfers.TRANSFERS_MAX],
    "Volume transfers of one user on a node": [transfers.TRANSFERS_PER_OWNER_MAX],
    "Stored output of one stream": [CONFIG.runtime.log_bytes_max >> 20],
    "Finished jobs per ledger": [CONFIG.scheduler.history_jobs_max],
    "Tasks of finished jobs per ledger": [retention.ENDED_TASKS_MAX],
    "Job events per node": [CONFIG.events.count_max],
    "Other events per node": [CONFIG.events.count_max // OTHER_EVENTS_SHARE],
    "Size of a Compose file, env file or TOML service file": [toml_files.BYTES_MAX >> 20],
    "Size of a settings file": [settings.FILE_BYTES_MAX >> 20],
    "Nesting depth of YAML, TOML and JSON": [text_encoding.DEPTH_MAX],
    "Length of an integer in TOML": [text_encoding.DIGITS_MAX],
    "Values in the Compose files of a deploy": [yaml_reader.VALUES_MAX],
    "Text in the Compose files of a deploy": [yaml_reader.CHARACTERS_MAX],
    "Compose files in a deploy": [document.FILES_MAX],
    "Services in a deploy": [document.SERVICES_MAX],
    "Length of an `include` or `extends` chain": [document.CHAIN_MAX],
    "`env_file` entries of a service": [document.FILES_MAX],
    "Nesting depth of variables": [text_encoding.DEPTH_MAX],
    "Text that variables insert into one field": [values.INTERPOLATED_MAX],
    "Values of an env file after interpolation": [environment.EXPANDED_MAX],
}


def test_documented_limits_match_code() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/limits.md").read_text()
    rows = dict(re.findall(r"^\| ([^|]+) \| ([^|]+) \|", page, re.MULTILINE))
    documented = {
        name: [int(number.replace(",", "")) for number in re.findall(r"\d[\d,]*", rows[name])] for name in NUMBERS
    }
    assert documented == NUMBERS
