#!/bin/sh
# Adds NFS, a directory and MPI. The host n1 is the site's file server and directory server.

# Storage: a static NFS mount, home directories under autofs, and a local file system.
mkdir -p /data /srv/apps /export/data /export/home/ana /export/home/bo /export/projects/genome
echo 'from bo' >/export/home/bo/note
echo 'from the project' >/export/projects/genome/note
chown -R 1234601106:1234600513 /export/home/bo
chmod 1777 /export/data
chown 1234601105:1234600513 /export/home/ana
chmod 700 /export/home/ana
write /etc/fstab <<END
/dev/vda / ext4 defaults 0 1
tmpfs /srv/apps tmpfs mode=755 0 0
server:/export/data /data nfs4 retry=10 0 0
END
echo '/export 192.168.1.0/24(rw,root_squash,no_subtree_check)' >/etc/exports
printf '[nfsd]\ngrace-time=10\nvers3=n\n' | write /etc/nfs.conf.d/site.conf
: >/etc/auto.master
for map in home projects; do
    echo "/$map /etc/auto.$map nobind --timeout=0" >>/etc/auto.master
    echo "* -fstype=nfs4 server:/export/$map/&" >"/etc/auto.$map"
done
# On the server itself, the home directories must be unmounted before the NFS server stops.
printf '[Unit]\nAfter=nfs-server.service\n' | write /etc/systemd/system/autofs.service.d/server.conf
only_on n1 nfs-server

# Accounts: two directory users with large uids. The first is a member of 300 groups.
rm -rf /etc/ldap/slapd.d/* /var/lib/ldap/*
write /tmp/slapd.conf <<END
include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
include /etc/ldap/schema/nis.schema
pidfile /run/slapd/slapd.pid
modulepath /usr/lib/ldap
moduleload back_mdb
database mdb
suffix dc=corp,dc=example
directory /var/lib/ldap
END
group() { printf '\ndn: cn=%s,dc=corp,dc=example\nobjectClass: posixGroup\ncn: %s\ngidNumber: %s\nmemberUid: ana\n' "$1" "$1" "$2"; }
user() {
    printf '\ndn: uid=%s,dc=corp,dc=example\nobjectClass: account\nobjectClass: posixAccount\nuid: %s\ncn: %s\n' "$1" "$1" "$1"
    printf 'uidNumber: %s\ngidNumber: 1234600513\nhomeDirectory: /home/%s\nloginShell: /bin/bash\n' "$2" "$1"
}
{
    printf 'dn: dc=corp,dc=example\nobjectClass: domain\ndc: corp\n'
    user ana 1234601105
    user bo 1234601106
    group staff 1234600513
    for n in $(seq 300); do group "project$n" $((1234700000 + n)); done
} | slapadd -q -f /tmp/slapd.conf
mkdir -p /run/slapd
slaptest -f /tmp/slapd.conf -F /etc/ldap/slapd.d
rm -r /tmp/slapd.conf /run/slapd
chown -R openldap: /etc/ldap/slapd.d /var/lib/ldap
only_on n1 slapd
install -d -m 770 -g 1234700300 /export/data/project300
write /etc/sssd/sssd.conf <<END
[sssd]
domains = corp.example
services = nss, pam

[domain/corp.example]
id_provider = ldap
access_provider = permit
ldap_uri = ldap://server
ldap_search_base = dc=corp,dc=example
ldap_id_use_start_tls = false
use_fully_qualified_names = true
ignore_group_members = true
offline_timeout = 5
offline_timeout_random_offset = 0
timeout = 120
ldap_search_timeout = 120
ldap_opt_timeout = 120
END
chmod 600 /etc/sssd/sssd.conf
# SSSD gives up or hangs if its back end needs ten seconds to start, which happens when several hosts boot at once.
printf '[Unit]\nAfter=slapd.service network-online.target\nStartLimitIntervalSec=0\n[Service]\nRestart=on-failure\nTimeoutSec=60\n' |
    write /etc/systemd/system/sssd.service.d/server.conf
# sssd.conf starts the responders itself, and their sockets would fail because of that.
for responder in nss pam pam-priv autofs pac ssh sudo; do systemctl --quiet mask "sssd-$responder.socket"; done

# Software that the site provides.
mpicc -o /usr/local/bin/mpi-sum -x c - <<'END'
#include <mpi.h>
#include <stdio.h>

int main(int count, char **arguments) {
    int rank, size, sum, length;
    char host[MPI_MAX_PROCESSOR_NAME];
    MPI_Init(&count, &arguments);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    MPI_Get_processor_name(host, &length);
    MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("rank %d of %d on %s: sum %d\n", rank, size, host, sum);
    return MPI_Finalize();
}
END
