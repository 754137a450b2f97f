#!/bin/sh
# Makes a plain Debian host that enforces Debian's SELinux policy.

rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/* /var/lib/apt/lists/*
echo '/dev/vda / ext4 defaults 0 1' >/etc/fstab
id ana || useradd --create-home --shell /bin/bash ana
# The policy blocks the request from runuser to logind, so each login would wait for a timeout.
sed -i /pam_systemd/d /etc/pam.d/runuser-l

sed -i 's/^SELINUX=.*/SELINUX=enforcing/' /etc/selinux/config

# The following steps would take many minutes under emulation. The host boots with Debian's unchanged policy, and
# /srv/with-module has the result of installing Fofoca's module.
write /srv/fofoca.cil <<'END'
@SELINUX_MODULE@
END
rm -rf /srv/with-module
mkdir /srv/with-module
cp -a --parents /etc/selinux /var/lib/selinux /srv/with-module
semodule --noreload --path /srv/with-module -i /srv/fofoca.cil
setfiles -F -m -e /proc /etc/selinux/default/contexts/files/file_contexts /
