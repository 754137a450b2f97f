"""Scrape real agents and extrapolate their metrics over an hour of promtool's virtual time.

Counters and wait times grow at their observed rate, and all other values stay constant. This exposes alert rules that
assume the wrong name or meaning for a metric.
"""

import json
import re
import subprocess
import time
import urllib.request
from collections.abc import Mapping
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.end_to_end.monitored_lab import RULES

BETWEEN_S = 6.0
MINUTES = 60
FIRING = 'count by (alertname, severity) (ALERTS{alertstate="firing"})'
Series = dict[tuple[str, tuple[tuple[str, str], ...]], tuple[float, bool]]
"""Maps each series to its value and whether it grows over time."""


def scrape(nodes: Mapping[str, str]) -> Series:
    """Return the current metrics of all agents. `nodes` maps each node's name to its address."""
    series: Series = {}
    for name, address in nodes.items():
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as response:
            text = response.read().decode()
        for family in text_string_to_metric_families(text):
            grows = family.type in ("counter", "histogram") or family.name.endswith("_wait_seconds")
            for sample in family.samples:
                labels = {**sample.labels, "instance": name, "job": "fofoca"}
                series[sample.name, tuple(sorted(labels.items()))] = sample.value, grows
    return series


def names(series: Series) -> set[str]:
    return {name for name, _ in series}


def extrapolate_hour(nodes: Mapping[str, str]) -> list[dict[str, str]]:
    """Scrape twice and return promtool input series that continue the observed trend."""
    before = scrape(nodes)
    started_s = time.monotonic()
    time.sleep(BETWEEN_S)
    after = scrape(nodes)
    minutes = (time.monotonic() - started_s) / 60
    series = [{"series": f'up{{job="fofoca",instance="{name}"}}', "values": f"1x{MINUTES}"} for name in nodes]
    for (name, labels), (value, grows) in after.items():
        then = before.get((name, labels), (value, grows))[0]
        step = max(0.0, value - then) / minutes if grows else 0.0
        shown = ",".join(f"{label}={json.dumps(text)}" for label, text in labels)
        series.append({"series": f"{name}{{{shown}}}", "values": f"{value:.6f}+{step:.6f}x{MINUTES}"})
    return series


def alerts_after_an_hour(series: list[dict[str, str]], directory: Path) -> dict[str, str]:
    """Return the severity of each alert that fires after an hour.

    The promtool test expects no alerts, so its failure message lists those that fire.
    """
    test = {
        "interval": "1m",
        "input_series": series,
        "promql_expr_test": [
            {
                "expr": FIRING,
                "eval_time": "1h",
                "exp_samples": [],
            }
        ],
    }
    path = directory / "hour.test.yml"
    # JSON is valid YAML
    path.write_text(json.dumps({"rule_files": [str(RULES / "fofoca.rules.yml")], "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    alerts = dict(re.findall(r'{alertname=\\*"(\w+)\\*", severity=\\*"(\w+)\\*"}', output))
    assert (done.returncode == 0) is not bool(alerts), output
    return alerts
