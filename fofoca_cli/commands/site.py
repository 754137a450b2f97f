"""`fofoca site`: manage the sites behind the gateway."""

import time

import click

from fofoca.documents import SiteDocument, SiteStatisticsDocument
from fofoca_cli import output
from fofoca_cli.names import SITE
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.base.plain_text import printable
lazy from fofoca.transport.agents import Agents

KEY = "KEY"
RESTART_S = 180.0
POLL_INTERVAL_S = 0.5


@click.group()
def site() -> None:
    """Manage sites. A site is a container that starts when a request arrives and sleeps when it is idle.

    A site's KEY is the key of its backend, such as b:u:shimoo:1.

    The first request to the gateway creates a site from its headers (docs/guides/sites.md). In a lab:

    \b
    fofoca lab exec n1 -- sh -c 'curl $FOFOCA_DOOR \\
      -H "Host: demo.example" -H "X-User: ana" \\
      -H "X-Backend: b:u:ana:1" -H "X-Application: demo;port=8080"'
    """


@site.command("ls", short_help="List sites.")
@click.option("--owner", metavar="NAME", help="List only this user's sites.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def list_sites(owner: str | None, as_json: bool) -> None:
    """List your sites. Operators see the sites of all users."""
    response = connect.agents().list_sites(owner=owner)
    if as_json:
        output.print_json(response.json())
    else:
        _print_sites(response.json())
    if missing := response.missing:
        raise CommandError(
            f"No response from {missing.replace(',', ', ')}. Sites controlled there are not listed.", TASK_FAILED
        )


@site.command("show", short_help="Show a site.")
@click.argument("key", type=SITE, metavar=KEY)
@output.json_option(lambda status: _print_site(status))
@connect.connection_options
def show_site(key: str) -> SiteDocument:
    """Show a site's address, or why it is not serving requests, and its limits, memory use, kills and moves."""
    return connect.agents().get_site(key).json()


def _print_site(status: SiteDocument) -> None:
    shown = {}
    for name, value in status.items():
        text = ", ".join(value) if isinstance(value, list) else value
        if name != "statistics" and (text not in ("", None, 0.0) or name == "open"):
            shown["controller:" if name == "keeper" else f"{name}:"] = str(text)
    statistics = status.get("statistics")
    if statistics:
        shown |= _describe_statistics(statistics)
    width = max(map(len, shown), default=0)
    for label, content in shown.items():
        print(f"{label:<{width}} {printable(content)}")
    for incident in statistics["incidents"] if statistics else ():
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(incident["unix_s"]))
        print(f"  {when}  {printable(incident['text'])}")


def _describe_statistics(statistics: SiteStatisticsDocument) -> dict[str, str]:
    limits = [f"{output.size(statistics['memory_limit_bytes'])} of memory"]
    if statistics["cpu_limit_milli"]:
        limits.append(f"{output.cores(statistics['cpu_limit_milli'])} CPU")
    if statistics["pids_max"]:
        limits.append(f"{statistics['pids_max']} processes")
    sizes = {
        "used": statistics["memory_bytes"],
        "requested": statistics["request_bytes"],
        "at its peak": statistics["peak_bytes"],
    }
    memory = ", ".join(f"{output.size(size_bytes)} {name}" for name, size_bytes in sizes.items() if size_bytes)
    return {
        "limits:": ", ".join(limits),
        "memory:": memory or "not measured yet",
        "kills:": str(statistics["kills"]),
        "moves:": str(statistics["moves"]),
    }


@site.command("wake", short_help="Start or thaw sites.")
@click.argument("keys", nargs=-1, required=True, type=SITE, metavar=f"{KEY}...")
@click.option("--wait", "wait_s", type=click.FloatRange(0, 60), default=30.0, show_default=True, metavar="SECONDS",
              help="How long to wait for each site to respond.")  # fmt: skip
@connect.connection_options
def wake(keys: tuple[str, ...], wait_s: float) -> None:
    """Start or thaw sites, and print their addresses."""
    agents = connect.agents()
    for key in keys:
        status = agents.wake_site(key, wait_s=f"{wait_s:g}").json()
        if status["phase"] != "awake":
            reason = f": {status['reason']}" if status["reason"] else ""
            raise CommandError(f"Site {key} is {status['phase']}{reason.rstrip('.')}.", TASK_FAILED)
        print(f"{status['address']}:{status['port']}")


@site.command("sleep", short_help="Stop the containers of sites.")
@click.argument("keys", nargs=-1, required=True, type=SITE, metavar=f"{KEY}...")
@connect.connection_options
def sleep(keys: tuple[str, ...]) -> None:
    """Stop the containers of sites now, without waiting for open requests. The next request starts them again."""
    agents = connect.agents()
    for key in keys:
        agents.sleep_site(key)


@site.command("restart", short_help="Replace site containers, a few at a time.")
@click.argument("keys", nargs=-1, type=SITE, metavar=f"[{KEY}...]")
@click.option("--application", metavar="NAME", help="Restart all sites that run this application, with any options.")
@click.option("--owner", metavar="NAME", help="With --application, restart only this user's sites.")
@click.option(
    "--at-once", default=2, show_default=True, type=click.IntRange(1, 100), help="Number of sites to restart at a time."
)
@connect.connection_options
def restart(keys: tuple[str, ...], application: str | None, owner: str | None, at_once: int) -> None:
    """Replace the containers of sites so that they use the current image, for example after a security update.

    A site with a home directory holds its requests, and stops its old container first. Other sites, and those with
    `single_writer = false`, start the new container first. A frozen site is stopped, and starts again on its next
    request. A sleeping site also uses the new image for its scheduled work.
    """
    if bool(keys) == bool(application):
        raise CommandError("Specify either site keys or --application.")
    agents = connect.agents()
    sites = agents.list_sites(owner=owner).json()
    if unknown := sorted(set(keys) - {site["key"] for site in sites}):
        raise CommandError(f"Site {unknown[0]} not found. Run `fofoca site ls` to list the sites.")
    chosen = [site for site in sites if site["key"] in keys or site["application"].partition(";")[0] == application]
    for start in range(0, len(chosen), at_once):
        batch = chosen[start : start + at_once]
        for document in batch:
            agents.restart_site(document["key"])
        for document in batch:
            if reason := _wait_for_restart(agents, document):
                remaining = len(chosen) - start - at_once
                raise CommandError(
                    f"Cannot restart site {document['key']}: {reason.rstrip('.')}. "
                    f"{max(0, remaining)} more sites were not restarted.",
                    TASK_FAILED,
                )
            print(document["key"])


def _wait_for_restart(agents: Agents, before: SiteDocument) -> str:
    """Wait until the site's container has been replaced or stopped.

    Return "" on success, or the reason for the failure.
    """
    deadline_s = time.monotonic() + RESTART_S
    while before["job"] is not None:
        if time.monotonic() > deadline_s:
            return f"no new container started within {RESTART_S:.0f} s"
        current = agents.get_site(before["key"]).json()
        if current.get("update_failed") or current["phase"] == "broken":
            return str(current["reason"])
        if current["job"] != before["job"] and current["phase"] != "starting":
            return ""
        time.sleep(POLL_INTERVAL_S)
    return ""


@site.command("rm", short_help="Remove sites.")
@click.argument("keys", nargs=-1, required=True, type=SITE, metavar=f"{KEY}...")
@connect.connection_options
def remove(keys: tuple[str, ...]) -> None:
    """Stop the containers of sites and remove the sites. A site is created again if a reverse proxy requests it."""
    agents = connect.agents()
    for key in keys:
        agents.remove_site(key)


def _application(site: SiteDocument) -> str:
    next_application = site.get("next_application")
    if not next_application:
        return str(site["application"])
    return f"{site['application']} (next: {next_application})"


_print_sites = output.Table[SiteDocument](
    SITE=lambda site: site["key"],
    OWNER=lambda site: site["owner"],
    PHASE=lambda site: site["phase"],
    APPLICATION=_application,
    NODE=lambda site: site["node"],
    ADDRESS=lambda site: f"{site['address']}:{site['port']}" if site["address"] else "",
    OPEN=lambda site: site["open"],
    IDLE=lambda site: output.duration(site["idle_for_s"]),
    HOSTS=lambda site: ", ".join(site["hosts"]),
)
