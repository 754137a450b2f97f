# The steps of an installation, an upgrade and a removal. The build copies this file into the scripts of every format,
# because some of those scripts run while the package's files are absent.
set -e
data=/var/lib/fofoca
# The agent's state before an upgrade. The scripts of released packages use this file too.
former_state=/run/fofoca.before
# The files that the tarball's installer has created.
manifest=/usr/lib/fofoca/installed-files
# Running commands lock a directory in here. See fofoca_cli/base/running_release.py.
in_use=/usr/lib/fofoca/in-use
# Matches an agent's command line in /proc. Release 0.10 starts the module node.cli.
agent_words='(fofoca|fofoca_cli|node\.cli)\x00agent\x00'

fail() {
    echo "fofoca: $*" >&2
    exit 1
}

has_systemd() {
    [ -d /run/systemd/system ]
}

reload_systemd() {
    if has_systemd; then systemctl daemon-reload || true; fi
}

# The kernel is not checked, because an image is often built on another host.
check_glibc() {
    glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || glibc="no glibc"
    case $glibc in
        "glibc 2.3"[4-9]* | "glibc 2."[4-9][0-9]* | "glibc "[3-9]*) return ;;
    esac
    fail "not installed: this host has $glibc, and the bundled etcd needs glibc 2.34." \
        "EL 8 is not supported, because its kernel also lacks pidfd_open and mount_setattr." \
        "Use EL 9.3, Ubuntu 22.04, Debian 12, or a later release."
}

check_no_tarball() {
    [ ! -e $manifest ] || fail "not installed: the tarball is installed. Drain the node, and run /usr/lib/fofoca/uninstall first."
}

# Prints the agents that run from this package without systemd, such as those of a lab.
other_agents() {
    for file in $(grep -sl /usr/lib/fofoca/bin/python3 /proc/[0-9]*/cmdline); do
        process=${file%/cmdline}
        words=$(tr '\0' ' ' 2>/dev/null <"$file") || continue
        grep -qsaP "^/usr/lib/fofoca/bin/python3\x00.*$agent_words" "$file" || continue
        # Containers on this host may have packages of their own.
        if [ "$process/root" -ef / ] && ! grep -qs '/fofoca\.service' "$process/cgroup"; then
            echo "  process ${process#/proc/} of $(stat -c %U "$process"): fofoca agent ${words#* agent }"
        fi
    done
}

# Containers, etcd and Caddy continue to run.
stop_agent() {
    has_systemd || return 0
    systemctl is-active fofoca.service >$former_state || true
    systemctl stop fofoca.service || true
}

delete_unused_modules() {
    for release in "$in_use"/*; do
        if [ -d "$release" ] && flock --nonblock "$release" true; then rm -rf "$release"; fi
    done
    [ ! -d $in_use ] || rmdir --ignore-fail-on-non-empty $in_use
}

# Links the installed modules to where the running commands can still import them after an upgrade.
retain_modules() {
    delete_unused_modules
    [ -d $in_use/current ] || return 0
    rm -rf $in_use/current/lib
    if ! cp -al $in_use/../lib $in_use/current/ || ! mv -T $in_use/current "$in_use/$(stat -c %i $in_use/current)"; then
        rm -rf $in_use/current
        echo "fofoca: warning: cannot keep the former version's modules, so running commands such as srun may fail" >&2
    fi
}

track_running_commands() {
    delete_unused_modules
    install -d -m 755 $in_use $in_use/current
}

create_configuration() {
    [ ! -e /etc/fofoca/agent.toml ] || return 0
    install -m 640 /usr/share/fofoca/agent.toml /etc/fofoca/agent.toml
    # This may be an image for many hosts. The text is PLACEHOLDER in node/security/keys.py.
    if [ ! -e /etc/fofoca/cluster.key ]; then
        (umask 077 && echo '# Fofoca generates a key here at its first use.' >/etc/fofoca/cluster.key)
    fi
}

# The name `caddy` is left to the distribution's package, which gives that account a home directory.
create_ingress_account() {
    getent passwd fofoca-ingress >/dev/null ||
        useradd --system --user-group --home-dir /nonexistent --shell /usr/sbin/nologin fofoca-ingress ||
        echo "fofoca: warning: cannot create the account fofoca-ingress, which the ingress needs" >&2
}

# Later boots apply all of 10-fofoca.conf. This lowers no value, and systemd-sysctl lets an operator's files win.
raise_kernel_settings() {
    sed -n 's/^-\{0,1\}\([a-z][^ ]*\) = /\1 /p' /usr/lib/sysctl.d/10-fofoca.conf | tr . / | while read -r key value; do
        if [ -w "/proc/sys/$key" ] && [ "$(cat "/proc/sys/$key")" -lt "$value" ]; then
            /lib/systemd/systemd-sysctl --prefix "/$key" || true
        fi
    done
}

# activate [COMMAND] prepares the host and starts the agent, unless it was stopped before an upgrade.
# COMMAND replaces systemctl if there was no agent before.
activate() {
    track_running_commands
    create_ingress_account
    has_systemd || return 0
    reload_systemd
    raise_kernel_settings
    if systemctl is-active --quiet NetworkManager.service; then nmcli general reload conf || true; fi
    case $(cat $former_state 2>/dev/null) in
        "") control=${1:-systemctl} ;;
        inactive | failed) control=true ;;
        *) control=systemctl ;;
    esac
    rm -f $former_state
    $control start fofoca.service || echo "fofoca: the agent did not start; see journalctl -u fofoca and fofoca node check"
    if [ -f /etc/systemd/system/fofoca.service ]; then
        echo "fofoca: /etc/systemd/system/fofoca.service overrides this package's unit; remove it if you did not write it"
    fi
}

finish_installation() {
    create_configuration
    activate "$@"
    if has_systemd && systemctl is-active --quiet fofoca.service; then fofoca image busybox || true; fi
}

finish_upgrade() {
    activate "$@"
    others=$(other_agents)
    if [ -n "$others" ]; then
        echo "fofoca: these agents were not started by systemd and still run the former version; restart them:"
        echo "$others"
    fi
}

# Stops the agent and all containers. If that is not possible, the removal does not begin.
prepare_removal() {
    # A damaged installation must stay removable.
    if ! fofoca version >/dev/null 2>&1; then
        stop_agent
        echo "fofoca: warning: its Python no longer runs, so containers and network rules remain until the next reboot." >&2
        echo "fofoca: jobs, images and keys are unchanged. Install the package again to continue." >&2
        rm -rf $in_use
        return
    fi
    others=$(other_agents)
    if [ -n "$others" ]; then
        fail "not removed: it runs agents that systemd did not start." \
            "Stop them (labs with \`fofoca lab down\`, others with \`kill PID\`), then remove it again:
$others"
    fi
    config=/etc/fofoca/agent.toml
    [ -e $config ] || config=/usr/share/fofoca/agent.toml
    fofoca agent --config $config --check >/dev/null || fail "not removed: fix $config, then remove it again"
    stop_agent
    if has_systemd; then stop_containers_unit; fi
    # A removal never deletes users' volumes, so they do not prevent it.
    if ! fofoca node shutdown --for-good --leave-volumes --config $config; then
        if grep -qsx active $former_state; then systemctl start --no-block fofoca.service || true; fi
        fail "not removed: fix the error above, then remove it again"
    fi
    rm -rf $in_use
}

stop_containers_unit() {
    overrides=/run/systemd/system/fofoca-containers.service.d
    mkdir -p $overrides
    printf '[Unit]\nRefuseManualStop=no\n' >$overrides/removal.conf
    reload_systemd
    systemctl stop fofoca-containers.service || true
    rm -r $overrides
}

finish_removal() {
    rm -f $former_state
    reload_systemd
}

mounts_below_data() {
    while read -r _ path _; do
        case $path in "$data"/*) echo "$path" ;; esac
    done </proc/self/mounts
}

# The profiles are shared with any agent that still runs from a checkout, for example in a lab.
unload_apparmor_profiles() {
    apparmor=/sys/kernel/security/apparmor
    if [ -w $apparmor/.remove ] && ! grep -qsaP "$agent_words" /proc/[0-9]*/cmdline; then
        for profile in $(grep -os '^fofoca-container[^ ]*' $apparmor/profiles); do
            printf %s "$profile" >$apparmor/.remove || true
        done
    fi
}

# Deletes the configuration and all data except users' volumes and backups, of which this may be the only copy.
purge() {
    # An agent of a checkout may have taken over. Agents and containers' supervisors lock these files.
    for lock in "$data/ledger.db.lock" "$data/etcd.lock" "$data"/containers/*/spec; do
        if [ -e "$lock" ] && ! flock --shared --nonblock "$lock" true; then
            fail "not purged: an agent or a container uses $data (it holds $lock); stop it, then purge again"
        fi
    done
    # A mount may be a user's volume, so the deletion must not enter it.
    for path in $(mounts_below_data); do umount --lazy "$path" || true; done
    [ -z "$(mounts_below_data)" ] || fail "not purged: something is still mounted below $data; unmount it, then purge again"
    rm -rf /etc/fofoca /run/fofoca
    unload_apparmor_profiles
    [ -d "$data" ] || return 0
    find "$data/" -xdev -mindepth 1 -maxdepth 1 ! -name volumes ! -name backups ! -name snapshots -exec rm -rf {} +
    # An owner's directory is empty once all of their volumes have been removed.
    rmdir "$data"/volumes/* 2>/dev/null || true
    keep_unless_empty volumes "users' volumes"
    keep_unless_empty backups "the backups of other hosts' volumes"
    keep_unless_empty snapshots "the snapshots of the cluster's state, which contain its key,"
    rmdir "$data" 2>/dev/null || true
}

# keep_unless_empty DIRECTORY DESCRIPTION
keep_unless_empty() {
    if [ -e "$data/$1" ] && ! rmdir "$data/$1" 2>/dev/null; then
        echo "fofoca: $2 stay in $data/$1; delete them by hand if nobody needs them" >&2
    fi
}
