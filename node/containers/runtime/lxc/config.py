"""Generate a container's LXC configuration from its spec and the paths that the runtime prepared.

The functions are pure and use the key names of LXC 5 to 7.

The configuration does not set the cgroup limits, because LXC silently ignores keys for the other cgroup version. The
runtime instead sets them on the parent of LXC's group and verifies them. Only the cgroup v2 device filter is loaded by
LXC.
"""

import re
from collections.abc import Iterable, Iterator

from node.containers.runtime import launcher
from node.containers.runtime.errors import SpecError
from node.containers.runtime.index import WARM_PREFIX
from node.containers.runtime.lxc import (
    apparmor,
    limits,
    login_mounts,
    network,
    rootfs_config,
    security,
    selinux,
    systemd,
)
from node.containers.runtime.lxc.exec_failure import FIRST_SYSCTL
from node.containers.runtime.lxc.paths import CONTAINER_GROUP, HostFacts, Line, LxcPaths
from node.containers.runtime.spec import DEFAULT_PATH, ContainerSpec
from node.host.cgroups import PAYLOAD

SAFE_PATH = re.compile(r"/[A-Za-z0-9_./+-]*")
"""Matches paths that are safe in the configuration.

LXC splits overlay paths at colons and mount entries at spaces, and has no quoting.
"""


def text(spec: ContainerSpec, paths: LxcPaths, host: HostFacts) -> str:
    mount_config = rootfs_config if spec.login is None else login_mounts
    lines = [
        *_identity(spec, host),
        *systemd.lines(spec, paths, host),
        *mount_config.lines(spec, paths),
        *_ready_hook(paths),
        *network.lines(spec.network, paths.cgroup, paths.network_up, paths.network_of, host=spec.host_network),
        *_sysctls(spec),
        *_cgroups(paths),
        *limits.lines(spec, paths.devices, host),
        *security.lines(spec, paths, host),
        *_environment(spec),
    ]
    if spec.name.startswith(WARM_PREFIX):
        lines += _reuse_lines(spec)
    return "".join(map(_format_line, selinux.with_labels(spec, lines)))


def without_task_keys(whole: str) -> str:
    """Return a configuration without the hostname and the network, which `task_text` adds for each task of a range."""
    return "\n".join(line for line in whole.split("\n") if not line.startswith(("lxc.uts.name ", "lxc.net.")))


def task_text(spec: ContainerSpec, cgroup: str, variables: Iterable[tuple[str, str]]) -> str:
    """Return the keys that differ between the tasks of a range. `variables` are the task's own variables."""
    lines = (_hostname(spec), *network.lines(spec.network, cgroup), *_variable_lines(variables))
    return "".join(map(_format_line, lines))


def oom_score_line(spec: ContainerSpec) -> str:
    """Return the only configuration line that can change while the container runs."""
    return _format_line(("lxc.proc.oom_score_adj", spec.oom_score))


def _format_line(line: Line) -> str:
    text = "{} = {}".format(*line)
    if "\n" in text:
        raise SpecError(f"An LXC configuration line cannot contain a line break: {text!r}.")
    return f"{text}\n"


def runs_launcher(spec: ContainerSpec) -> bool:
    """Return whether LXC starts `launch run`. In a warm container, the command server does that instead."""
    return spec.session is not None and not spec.name.startswith(WARM_PREFIX) and not spec.within


def arguments(spec: ContainerSpec) -> list[str]:
    """Return the final arguments for lxc-execute: options that the configuration file cannot express, and the command.

    A host user's environment is set by the launcher instead, so that it never reaches a process that runs as another
    user.
    """
    # LXC would create a console in the host's /dev. In the file, this key would also disable lxc-attach's terminal.
    options = [] if spec.login is None else ["-s", "lxc.console.path=none"]
    if runs_launcher(spec):
        return [*options, "--", launcher.PROGRAM, "run", launcher.SESSION_FILE]
    for key, value in spec.env:
        if "\n" in key + value:
            options += ["-s", "{}={}".format(*_variable((key, value)))]
    return [*options, "--", *spec.argv]


def _hostname(spec: ContainerSpec) -> Line:
    return "lxc.uts.name", spec.hostname or spec.name.replace(".", "-")


def _ready_hook(paths: LxcPaths) -> Iterator[Line]:
    yield "lxc.hook.version", 1
    if not paths.joins:
        yield "lxc.hook.start-host", f">{paths.ready}"


def _identity(spec: ContainerSpec, host: HostFacts) -> Iterator[Line]:
    if spec.login is None or not spec.host_network:  # otherwise it has the host's name
        yield _hostname(spec)
    if spec.user_base:
        yield from _id_maps(spec)
    if host.apparmor_profile is not None:
        profile = apparmor.select_profile(host.apparmor_profile, systemd=spec.systemd, nesting=spec.privileges.nesting)
        yield "lxc.apparmor.profile", profile if spec.login is None else "unconfined"
        yield "lxc.apparmor.allow_incomplete", 1  # AppArmor features differ between kernels
    yield "lxc.init.cwd", spec.workdir if spec.session is None else "/"
    yield "lxc.proc.oom_score_adj", spec.oom_score
    if spec.user != (0, 0):
        uid, gid = spec.user
        yield "lxc.init.uid", uid
        yield "lxc.init.gid", gid


def _id_maps(spec: ContainerSpec) -> Iterator[Line]:
    for kind, maps in (("u", spec.ids.users), ("g", spec.ids.groups)):
        yield from (("lxc.idmap", f"{kind} {id_map.on_disk} {id_map.on_host} {id_map.count}") for id_map in maps)


def _sysctls(spec: ContainerSpec) -> Iterator[Line]:
    """Yield a mount hook that sets the container's sysctls.

    The hook runs as the container's root, so the kernel allows only settings of the container's own network.
    `lxc.sysctl` cannot be used, because /proc/sys is read-only by then. The hook's exit code identifies the sysctl that
    failed (see exec_failure.py).
    """
    settings = (sysctl.partition("=") for sysctl in spec.sysctls)
    steps = [
        f"echo '{value}' >/proc/sys/{name.replace('.', '/')} || exit {code}"
        for code, (name, _, value) in enumerate(settings, FIRST_SYSCTL)
    ]
    if steps:
        yield "lxc.hook.mount", f'/bin/sh -c "{"; ".join(steps)}"'


def _cgroups(paths: LxcPaths) -> Iterator[Line]:
    """Yield the cgroup keys. They are also set for existing groups, which LXC accepts only with join.c."""
    yield "lxc.cgroup.dir.container", f"{paths.cgroup}/{PAYLOAD}/{CONTAINER_GROUP}"
    yield "lxc.cgroup.dir.monitor", f"{paths.cgroup}/monitor"
    yield "lxc.cgroup.dir.monitor.pivot", paths.cgroup_pivot
    if not paths.joins:
        for is_v2, file, value in paths.own_limits:
            yield f"lxc.{'cgroup2' if is_v2 else 'cgroup'}.{file}", value


def _reuse_lines(spec: ContainerSpec) -> Iterator[Line]:
    """Return keys that remove traces of earlier tasks in a warm container.

    Closed connections must not hold their port for another minute. The hook enters the container's network namespace
    from outside, because /proc/sys/net is read-only inside.
    """
    if spec.host_network:
        return
    connections = "/bin/sh -c 'echo 0 >/proc/sys/net/ipv4/tcp_max_tw_buckets'"
    yield "lxc.hook.start-host", f"/usr/bin/nsenter --net --target $LXC_PID {connections} || :"


def _environment(spec: ContainerSpec) -> Iterator[Line]:
    variables = dict(spec.env) if spec.session is None else {}
    return _variable_lines({"PATH": DEFAULT_PATH, **variables}.items())


def _variable_lines(variables: Iterable[tuple[str, str]]) -> Iterator[Line]:
    """Return the keys of the variables without a line break. `arguments` passes the others."""
    return (_variable((key, value)) for key, value in variables if "\n" not in key + value)


def _variable(variable: tuple[str, str]) -> Line:
    """Return a variable's key. LXC strips the outermost quotes, so quoting preserves leading and trailing spaces."""
    return "lxc.environment", '"{}={}"'.format(*variable)
