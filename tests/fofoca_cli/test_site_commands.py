"""Tests for the output and error messages of `fofoca site` and `fofoca app`."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from fofoca.transport.agents import ApiResponse
from tests.fofoca_cli.service_responses import APP, SITE


def test_site_list_reports_missing_controllers(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/sites", [SITE])
    result = fofoca("site", "ls", "--owner", "ana")
    head, line = result.out.splitlines()
    assert head.split() == ["SITE", "OWNER", "PHASE", "APPLICATION", "NODE", "ADDRESS", "OPEN", "IDLE", "HOSTS"]
    assert line.split()[:6] == ["b:u:ana:1", "ana", "awake", "demo;port=8080", "n2", "10.77.2.5:8080"]
    assert agent.requests == [("GET", "/v1/sites", {"owner": "ana"})]
    agent.prepare("GET", "/v1/sites", [{**SITE, "next_application": "demo;port=81"}])
    assert "demo;port=8080 (next: demo;port=81)" in fofoca("site", "ls").out
    agent.prepare("GET", "/v1/sites", ApiResponse(200, {"x-fofoca-missing": "n3,n4"}, b"[]"))
    result = fofoca("site", "ls")
    assert (result.code, result.err) == (1, "fofoca: No response from n3, n4. Sites controlled there are not listed.\n")


def test_site_show_omits_empty_fields(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/sites/b:u:ana:1", SITE)
    lines = fofoca("site", "show", "b:u:ana:1").out.splitlines()
    assert "hosts:       ana.br, www.ana.br" in lines
    assert not any(line.startswith(("reason", "retry_s")) for line in lines)


def test_wake_prints_address_or_reason(fofoca: Callable[..., Any], agent: Any) -> None:
    path = "/v1/sites/b:u:ana:1/wake?wait_s=30"
    agent.prepare("POST", path, SITE)
    assert fofoca("site", "wake", "b:u:ana:1").out == "10.77.2.5:8080\n"
    agent.prepare("POST", path, {**SITE, "phase": "broken", "reason": "nothing answers at port 8080"})
    result = fofoca("site", "wake", "b:u:ana:1")
    assert (result.code, result.err) == (1, "fofoca: Site b:u:ana:1 is broken: nothing answers at port 8080.\n")


def test_sleep_and_rm_send_requests_with_escaped_key(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("POST", "/v1/sites/b:u:ana:1/sleep", SITE)
    agent.prepare("DELETE", "/v1/sites/b:u:ana:1", SITE)
    assert fofoca("site", "sleep", "b:u:ana:1").code == fofoca("site", "rm", "b:u:ana:1").code == 0
    result = fofoca("site", "rm", "../jobs/1")
    assert agent.requests[-1][1] == "/v1/sites/..%2Fjobs%2F1"
    assert result.code != 0


def test_restart_includes_sleeping_sites_and_names_unknown_site(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/sites", [{**SITE, "phase": "asleep", "job": None}])
    agent.prepare("POST", "/v1/sites/b:u:ana:1/restart", SITE)
    assert fofoca("site", "restart", "--application", "demo").out == "b:u:ana:1\n"
    assert (
        fofoca("site", "restart", "b:u:bo:1").err
        == "fofoca: Site b:u:bo:1 not found. Run `fofoca site ls` to list the sites.\n"
    )


def test_applications_are_listed_and_shown(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/applications", [APP])
    assert "port=8080|*" in fofoca("app", "list").out
    shown = fofoca("app", "show", "demo").out.splitlines()
    assert "memory:          16M" in shown
    assert "command:         sh -c 'serve it'" in shown
    assert not any(line.startswith("env:") for line in shown)
    result = fofoca("app", "show", "tomcat")
    assert (result.code, result.err) == (2, "fofoca: Application 'tomcat' not found. Available applications: demo.\n")


def test_catalogue_is_checked_without_agent(fofoca: Callable[..., Any], tmp_path: Path) -> None:
    good = tmp_path / "good.toml"
    bad = tmp_path / "bad.toml"
    good.write_text('[app.web]\nimage = "busybox"\nport = 80\n')
    bad.write_text('[app.web]\nimage = "busybox"\nport = 80\nready_path = "no slash"\n')
    assert fofoca("app", "check", str(good)).out.endswith("is valid: demo, web\n")
    result = fofoca("app", "check", str(bad))
    assert result.code == 2
    assert "app.web.ready_path" in result.err


def test_only_an_explicit_single_writer_refuses_other_writers(fofoca: Callable[..., Any], tmp_path: Path) -> None:
    def check(fields: str) -> Any:
        (tmp_path / "apps.toml").write_text(f'[app.shop]\nimage = "busybox"\nport = 80\n{fields}')
        return fofoca("app", "check", str(tmp_path / "apps.toml"))

    assert check("").err == check("single_writer = false").err == check("single_writer = true").err == ""
    assert check('cron = ["true"]\nmin_instances = 2').code == 0
    assert "app.shop.stop_timeout" in check('stop_timeout = "2h"').err
    assert "second container" in check('single_writer = true\ncron = ["true"]').err
    assert "min_instances" in check("single_writer = true\nmin_instances = 2").err
