#!/bin/sh
# Makes n1 and n2 plain Debian hosts. n3 approximates Enterprise Linux, with firewalld, NetworkManager, XFS and dnf.

rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/* /var/lib/apt/lists/*
echo '/dev/vda / ext4 defaults 0 1' >/etc/fstab
id ana || useradd --create-home --shell /bin/bash ana

for service in firewalld NetworkManager NetworkManager-wait-online; do only_on n3 $service; done
for service in systemd-networkd systemd-networkd-wait-online; do only_on '!n3' $service; done
systemctl --quiet mask systemd-networkd.socket dnf-makecache.timer xfs_scrub_all.timer
write /etc/NetworkManager/system-connections/lan.nmconnection <<END
[connection]
id=lan
type=ethernet
[ethernet]
mac-address=52:54:00:00:00:03
[ipv4]
method=manual
address1=192.168.1.13/24,192.168.1.1
[ipv6]
method=link-local
END
chmod 600 /etc/NetworkManager/system-connections/lan.nmconnection

# Debian's rpm uses a database in the home directory by default.
echo '%_dbpath /var/lib/rpm' | write /etc/rpm/macros
# It also runs scripts without a network, through a plugin of rpm 4.20 that EL 9 and 10 do not have.
echo '%__transaction_unshare %{nil}' >>/etc/rpm/macros
echo 9 | write /etc/dnf/vars/releasever
