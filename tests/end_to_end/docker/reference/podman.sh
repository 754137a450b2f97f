#!/usr/bin/env bash
# A real engine with Docker's API: podman.sh up FOLDER | podman.sh down FOLDER
# `up` prints the variables that `docker-compose` needs. Packages (apt): podman runc netavark aardvark-dns catatonit iptables nftables. Root; it ends
# what it started. Its settings are those that also do where limits can't be raised and control groups are of both versions.
set -euo pipefail
order=${1:?up or down}; top=$(realpath -m "${2:?a folder of your own}")
export CONTAINERS_CONF=$top/containers.conf
places=(--root "$top/root" --runroot "$top/run")
if [ "$order" = down ]; then
    podman "${places[@]}" rm -af -t 0 >/dev/null 2>&1 || true
    podman "${places[@]}" network prune -f >/dev/null 2>&1 || true
    kill "$(cat "$top/pid")" || true
    umount "$top/root/overlay" 2>/dev/null || true
    rm -rf "$top"
    exit
fi
mkdir -p "$top"; cd "$top" # where files are left of what was short of memory
cat >"$top/containers.conf" <<C
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1000:1000"]
default_sysctls = ["net.ipv4.ping_group_range=0 2147483647", "net.ipv4.ip_unprivileged_port_start=0"] # as Docker has them
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
C
setsid podman "${places[@]}" system service --time 0 "unix://$top/podman.sock" >"$top/log" 2>&1 </dev/null &
echo $! >"$top/pid"
for _ in $(seq 100); do [ -S "$top/podman.sock" ] && break; sleep 0.1; done
echo "DOCKER_HOST=unix://$top/podman.sock"
