"""Tests that the limits in the documentation match the constants in the code."""

from __future__ import annotations

import re
from pathlib import Path

from node.base.config.agent import AgentConfig
from node.base.notation import toml_files
from node.cli.commands import settings
from node.cli.compose import document, values, yaml_reader
from node.cli.options import environment
from node.containers.volumes import registry
from scheduler import text_encoding
from scheduler.home import retention
from scheduler.model import job, job_id, messages, service, validate
from scheduler.model.spec import files, gang, networking, placement, queueing, script
from scheduler.schedules import requests
from scheduler.settings import store

CONFIG = AgentConfig()
NUMBERS = {
    "nodes in a cluster": [job_id.NODE_NUMBER_MAX],
    "entries of the cluster's settings": [store.ENTRIES_MAX],
    "services; instances of one": [messages.SERVICES_MAX, service.REPLICAS_MAX],
    "schedules": [messages.SCHEDULES_MAX],
    "tasks of an array": [job.MAX_TASKS_PER_JOB],
    "nodes of a gang; its tasks": [gang.GANG_NODES_MAX, gang.GANG_TASKS_MAX],
    "jobs in one submission": [messages.BATCH_MAX],
    "a script": [script.TEXT_BYTES_MAX >> 20],
    "volumes; secrets, single files": [files.MOUNTS_MAX, files.SECRETS_MAX],
    "one secret or single file": [files.SECRET_BYTES_MAX >> 10],
    "published ports; further networks": [networking.PORTS_MAX, networking.NETWORKS_MAX],
    "jobs that one waits for": [queueing.DEPENDENCIES_MAX],
    "rules on neighbours, of each kind": [placement.RULES_MAX],
    "a user's own volumes": [registry.VOLUMES_PER_OWNER_MAX],
    "an upload of an image": [CONFIG.api.image_bytes_max >> 30],
    "output that is kept, of a stream": [CONFIG.runtime.log_bytes_max >> 20],
    "ended jobs that a home remembers; their tasks": [CONFIG.scheduler.history_jobs_max, retention.ENDED_TASKS_MAX],
    "events that a node keeps; for how long": [CONFIG.events.count_max],
    "sites that a node keeps; of one user": [CONFIG.door.sites_max, CONFIG.door.sites_per_user_max],
    "one schedule, with its script and environment": [requests.BYTES_MAX >> 10],
    "a job without its script, including environment and secrets": [validate.SPEC_BYTES_MAX >> 10],
    "the body of an API request": [CONFIG.api.body_bytes_max >> 20],
    "size of a Compose file, env file or TOML service file": [toml_files.BYTES_MAX >> 20],
    "size of a settings file": [settings.FILE_BYTES_MAX >> 20],
    "nesting depth of YAML, TOML and JSON": [text_encoding.DEPTH_MAX],
    "length of a number in TOML": [text_encoding.NUMBER_LENGTH_MAX],
    "values in the Compose files of a deploy": [yaml_reader.VALUES_MAX],
    "text in the Compose files of a deploy": [yaml_reader.CHARACTERS_MAX],
    "Compose files in a deploy": [document.FILES_MAX],
    "services in a deploy": [document.SERVICES_MAX],
    "length of an `include` or `extends` chain": [document.CHAIN_MAX],
    "`env_file` entries of a service": [document.FILES_MAX],
    "nesting depth of variables": [text_encoding.DEPTH_MAX],
    "text that variables insert into one field": [values.INTERPOLATED_MAX],
    "values of an env file after interpolation": [environment.EXPANDED_MAX],
}


def test_documented_limits_match_code() -> None:
    page = (Path(__file__).parents[2] / "docs/limits.md").read_text()
    rows = dict(re.findall(r"^\| ([^|]+) \| ([^|]+) \|", page, re.MULTILINE))
    documented = {
        name: [int(each.replace(",", "")) for each in re.findall(r"\d[\d,]*", rows[name])] for name in NUMBERS
    }
    assert documented == NUMBERS
