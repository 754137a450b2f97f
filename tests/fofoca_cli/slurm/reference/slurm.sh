#!/usr/bin/env bash
# A small real Slurm with accounting, on loopback: slurm.sh up FOLDER | slurm.sh down FOLDER
# Of the size and names of a lab (fofoca_cli/lab), so that both answer alike. FOLDER has to be a path that users can enter.
# Packages (apt): slurm-wlm slurmdbd munge mariadb-server. Root; it ends what it started, by pid.
# SITE names a slurm.conf with other nodes and rules. Clusters can run together if their PORT differs by at least 20.
# SCHEDULER replaces the SchedulerParameters.
set -euo pipefail
what=${1:?up or down}; top=$(realpath -m "${2:?a folder of your own}")
if [ "$what" = down ]; then
    for file in $(ls -r "$top"/pids/* 2>/dev/null); do
        pid=$(cat "$file")
        kill "$pid" 2>/dev/null || true
        for _ in $(seq 100); do kill -0 "$pid" 2>/dev/null || break; sleep 0.1; done
        kill -9 "$pid" 2>/dev/null || true
    done
    rm -rf "$top"
    exit
fi
nodes=${3:-3}; cpus=${4:-2}; host=$(hostname -s); port=${PORT:-16817}
mkdir -p "$top"/{pids,state,spool,log,db,munge}
chmod 755 "$top" "$top/munge"
start() { # NAME COMMAND...
    name=$1; shift
    setsid "$@" >"$top/log/$name.out" 2>&1 </dev/null &
    echo $! >"$top/pids/$name"
}
wait_for() { for _ in $(seq 600); do "$@" >/dev/null 2>&1 && return; sleep 0.2; done; echo "gave up on: $*" >&2; tail -n 3 "$top"/log/* >&2; exit 1; }

head -c 128 /dev/urandom >"$top/munge/key"
chmod 400 "$top/munge/key"
start 1munged munged -F --force --key-file="$top/munge/key" --socket="$top/munge/sock" --pid-file="$top/munge/pid" --log-file="$top/log/munge" --seed-file="$top/munge/seed"
wait_for test -S "$top/munge/sock"

# A starting MariaDB deletes the temporary tables of other servers that share its directory.
TMPDIR=$top/db mariadb-install-db --no-defaults --datadir="$top/db" --auth-root-authentication-method=normal >"$top/log/install-db" 2>&1
chown -R mysql "$top/db"
start 2mariadbd mariadbd --no-defaults --user=mysql --tmpdir="$top/db" --datadir="$top/db" --socket="$top/db/sock" --skip-networking --innodb-buffer-pool-size=64M --innodb-lock-wait-timeout=900
wait_for mysqladmin --no-defaults --socket="$top/db/sock" -uroot ping

cat >"$top/slurmdbd.conf" <<C
AuthType=auth/munge
AuthInfo=socket=$top/munge/sock
DbdHost=$host
DbdAddr=127.0.0.1
DbdPort=$((port + 2))
SlurmUser=root
StorageType=accounting_storage/mysql
StorageHost=localhost
StorageUser=root
StorageLoc=slurm_acct
LogFile=$top/log/slurmdbd
PidFile=$top/slurmdbd.pid
C
chmod 600 "$top/slurmdbd.conf"
{
    cat <<C
ClusterName=fofoca
FirstJobId=1001
SlurmctldHost=$host(127.0.0.1)
SlurmctldPort=$port
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket=$top/munge/sock
CredType=cred/munge
StateSaveLocation=$top/state
SlurmdSpoolDir=$top/spool/%n
SlurmctldPidFile=$top/slurmctld.pid
SlurmdPidFile=$top/slurmd.%n.pid
SlurmctldLogFile=$top/log/slurmctld
SlurmdLogFile=$top/log/slurmd.%n
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/linux
JobAcctGatherFrequency=1
AccountingStorageType=accounting_storage/slurmdbd
AccountingStorageHost=127.0.0.1
AccountingStoragePort=$((port + 2))
AccountingStoragePass=$top/munge/sock
PriorityType=priority/multifactor
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SlurmdParameters=config_overrides
SchedulerParameters=${SCHEDULER:-bf_interval=1,batch_sched_delay=0,sched_min_interval=0}
ReturnToService=2
DefMemPerCPU=512
MpiDefault=none
PlugStackConfig=$top/plugstack.conf
C
    if [ -n "${SITE:-}" ]; then
        cat "$SITE"
    else
        for i in $(seq "$nodes"); do echo "NodeName=n$i NodeHostname=n$i NodeAddr=127.0.0.1 Port=$((port + 2 + i)) Sockets=1 CoresPerSocket=$cpus ThreadsPerCore=1 RealMemory=2048 TmpDisk=1000 State=UNKNOWN"; done
        echo "PartitionName=all Nodes=n[1-$nodes] Default=YES MaxTime=INFINITE State=UP"
    fi
} >"$top/slurm.conf"
: >"$top/plugstack.conf"
export SLURM_CONF=$top/slurm.conf
MYSQL_UNIX_PORT=$top/db/sock start 3slurmdbd env SLURM_CONF="$top/slurm.conf" slurmdbd -D
wait_for sacctmgr -n list cluster
sacctmgr -i add cluster fofoca >/dev/null
sacctmgr -i add account users >/dev/null
[ -z "${QOS:-}" ] || sacctmgr -i add qos "$QOS" >/dev/null # The partitions of a SITE can refer to these.
start 4slurmctld slurmctld -D -c -f "$SLURM_CONF"
for i in $(seq "$nodes"); do mkdir -p "$top/spool/n$i"; start "5slurmd.n$i" slurmd -D -N "n$i" -f "$SLURM_CONF"; done
wait_for sh -c "[ \"\$(sinfo -h -N -t idle -o %N | sort -u | wc -l)\" = $nodes ]"
echo "export SLURM_CONF=$SLURM_CONF"
