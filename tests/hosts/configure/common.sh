#!/bin/sh
# Configures a Debian root file system as a host of a small site. It runs in a chroot, and can run again after a change.
#
# All hosts of a site use the same image. Either full.sh or minimal.sh follows in the same shell.
set -eu
write() { mkdir -p "$(dirname "$1")" && cat >"$1"; }
only_on() { printf '[Unit]\nConditionHost=%s\n' "$1" | write "/etc/systemd/system/$2.service.d/host.conf"; }

# Identity and network. The kernel's command line supplies the host name.
rm -f /etc/hostname /var/lib/dbus/machine-id
: >/etc/machine-id
: >/etc/resolv.conf
printf '127.0.0.1 localhost\n192.168.1.11 n1 server\n192.168.1.12 n2\n192.168.1.13 n3\n' >/etc/hosts
for n in 1 2 3; do
    write "/etc/systemd/network/n$n.network" <<END
[Match]
MACAddress=52:54:00:00:00:0$n
[Network]
Address=192.168.1.1$n/24
Gateway=192.168.1.1
END
done
systemctl --quiet enable systemd-networkd systemd-networkd-wait-online
# The hosts cannot reach a mirror, and periodic maintenance only slows down the emulation.
systemctl --quiet mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer e2scrub_reap.service \
    fstrim.timer systemd-firstboot.service ldconfig.service
# AppArmor 4 has a hundred profiles for desktop programs, which take half a minute to compile at the first boot.
find /etc/apparmor.d -maxdepth 1 -type f ! -name '*lxc*' ! -name unprivileged_userns -delete
# An emulated host on a busy machine can exceed systemd's default timeouts.
printf '[Manager]\nDefaultTimeoutStartSec=10min\nDefaultDeviceTimeoutSec=10min\n' | write /etc/systemd/system.conf.d/slow.conf
