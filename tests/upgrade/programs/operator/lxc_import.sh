# Import an LXC container with a memory limit, a bind mount and a user for its init.
fofoca lab up --nodes 1 >&2
mkdir -p .box/rootfs/bin .box/data
cp "$(command -v busybox)" .box/rootfs/bin/
for program in sh cat id sleep; do ln -s busybox ".box/rootfs/bin/$program"; done
echo 'echo "init runs as $(id -u)"; exec sleep 600' >.box/rootfs/init.sh
echo stored >.box/data/file
cat >.box/config <<END
lxc.rootfs.path = $PWD/.box/rootfs
lxc.uts.name = shop
lxc.init.cmd = /bin/sh /init.sh
lxc.init.uid = 33
lxc.environment = MODE=production
lxc.cgroup2.memory.max = 512M
lxc.mount.entry = $PWD/.box/data data none bind,create=dir 0 0
END
fofoca container create box --lxc-config .box >&2
fofoca container start box >&2
fofoca container exec box -- sh -c 'echo "$MODE $(cat /proc/sys/kernel/hostname) $(cat /data/file)"'
until fofoca container logs box 2>&1 | grep -o 'init runs.*'; do sleep 0.2; done
fofoca job ls --json | python -c 'import json, sys; print("reserved MiB:", json.load(sys.stdin)[0]["asked"]["memory_bytes"] >> 20)'
fofoca container exec box -- sh -c 'cat /sys/fs/cgroup/memory.max || cat /sys/fs/cgroup/memory/memory.limit_in_bytes'

# Changed in 0.10: The translation was wrong. An unprivileged init ran as root, and a limit became a reservation, so
# that containers which had shared a host no longer fitted on it.
# Output:
# = production shop stored
# - init runs as 0
# + init runs as 33
# - reserved MiB: 512
# + reserved MiB: 32
# = 536870912
