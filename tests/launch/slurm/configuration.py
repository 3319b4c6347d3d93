"""The configuration files of a test SLURM cluster, for a given port and folder."""

import os
import re
import socket
from pathlib import Path

CLUSTER, ANOTHER = "testcluster", "another"
GPU_QOS = "onegpu"
CPUS, GPUS, GRACE_SECONDS = 12, 2, 60
"""`CPUS` and `GPUS` are per node."""
PORTS = range(18800, 32000, 600)
"""Candidate controller ports, below the ephemeral port range."""
NODES, ACCOUNTS, DATABASE, ANOTHER_CONTROLLER, LAST = (1, 2), 3, 4, 5, 7
"""Port offsets from the controller. The second controller's nodes have ports above it, and are down."""
JOBS = 10_000
"""Size of each cluster's range of job ids. Clusters on one machine share a scratch directory."""
FREEZER = Path("/sys/fs/cgroup/freezer")

# cred_expire is also the delay before a requeued job may restart; its minimum is 5 seconds. The option that sends a
# job's stop signal on preemption is spelled as in SLURM 22.05.
SLURM_CONF = """\
ClusterName={cluster}
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={port}
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
CredType=cred/munge
AuthInfo=socket={folder}/run/munge.sock,cred_expire=5
StateSaveLocation={folder}/state/{cluster}
SlurmdSpoolDir={folder}/spool/%n
SlurmctldPidFile={folder}/run/{cluster}.own-pid
SlurmdPidFile={folder}/run/%n.own-pid
SlurmctldLogFile={folder}/log/{cluster}.log
SlurmdLogFile={folder}/log/%n.log
ProctrackType={proctrack}
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/linux
JobAcctGatherFrequency=5
SwitchType=switch/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
SlurmdParameters=config_overrides
GresTypes=gpu
FirstJobId={first_job}
MaxArraySize=1001
JobRequeue=1
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
SlurmctldParameters=preempt_send_user_signal
SchedulerType=sched/backfill
SchedulerParameters=batch_sched_delay=0,sched_interval=2,sched_min_interval=100000,bf_interval=2,requeue_setup_env_fail
PriorityType=priority/basic
KillWait=30
MinJobAge=600
WaitTime=0
ReturnToService=2
SlurmctldTimeout=10
SlurmdTimeout=60
MessageTimeout=10
CompleteWait=0
EpilogMsgTime=100
PropagateResourceLimits=NONE
NodeName={nodes} NodeHostname={host} NodeAddr=127.0.0.1 Port={node_ports} CPUs={cpus} Boards=1 SocketsPerBoard=1 CoresPerSocket={cpus} ThreadsPerCore=1 RealMemory={memory} Gres=gpu:a100:{gpus} State=UNKNOWN
PartitionName=DEFAULT Nodes={nodes} MaxTime=INFINITE DefaultTime=10 DefMemPerCPU=256 PriorityTier=1 State=UP
PartitionName=main Default=YES PriorityTier=10 PreemptMode=OFF
PartitionName=low PreemptMode=REQUEUE GraceTime={grace}
PartitionName=lowhard PreemptMode=REQUEUE GraceTime=0
PartitionName=cancel PreemptMode=CANCEL GraceTime={grace}
PartitionName=cancelhard PreemptMode=CANCEL GraceTime=0
PartitionName=whole PreemptMode=OFF OverSubscribe=EXCLUSIVE
"""  # noqa: E501
ACCOUNTING = """\
AccountingStorageType=accounting_storage/slurmdbd
AccountingStorageHost=127.0.0.1
AccountingStoragePort={dbd_port}
AccountingStoragePass={folder}/run/munge.sock
AccountingStorageTRES=gres/gpu
AccountingStorageEnforce=limits
JobSubmitPlugins=lua
PartitionName=strict PreemptMode=OFF MaxTime=2-00:00:00 DefMemPerCPU=0
PartitionName=gpuonly PreemptMode=OFF QOS={gpu_qos}
"""
JOB_SUBMIT_LUA = """\
function slurm_job_submit(job, partitions, uid)
    if job.partition ~= "strict" then
        return slurm.SUCCESS
    end
    local tres = (job.tres_per_node or "") .. (job.tres_per_job or "")
    local has_memory = job.min_mem_per_node or job.min_mem_per_cpu or job.mem_per_tres
    if not tres:find("gpu") or job.time_limit == slurm.NO_VAL or not has_memory then
        slurm.log_user("every job must request a GPU, a time limit and memory")
        return slurm.ERROR
    end
    return slurm.SUCCESS
end

function slurm_job_modify(job, record, partitions, uid)
    return slurm.SUCCESS
end
"""
SLURMDBD_CONF = """\
AuthType=auth/munge
AuthInfo=socket={folder}/run/munge.sock
DbdHost=localhost
DbdAddr=127.0.0.1
DbdPort={dbd_port}
SlurmUser=root
LogFile={folder}/log/slurmdbd.log
PidFile={folder}/run/slurmdbd.own-pid
StorageType=accounting_storage/mysql
StorageHost=127.0.0.1
StoragePort={sql_port}
StorageUser=slurm
StoragePass=slurm
StorageLoc=slurm_acct_db
CommunicationParameters=NoInAddrAny
"""
# A starting server deletes all temporary tables in its tmpdir (default /tmp), including those of other servers.
MY_CNF = """\
[mysqld]
datadir={folder}/mysql
tmpdir={folder}/tmp
socket={folder}/run/mysql.sock
pid-file={folder}/run/mariadbd.own-pid
bind-address=127.0.0.1
port={sql_port}
user=root
skip-name-resolve
skip-log-bin
innodb_buffer_pool_size=128M
innodb_log_file_size=64M
innodb_lock_wait_timeout=900
innodb_flush_log_at_trx_commit=0
innodb_doublewrite=0
innodb_flush_method=nosync
debug-no-sync
performance_schema=OFF
init_file={folder}/etc/init.sql
log_error={folder}/log/mariadbd.log
"""
INIT_SQL = """\
CREATE DATABASE IF NOT EXISTS slurm_acct_db;
CREATE USER IF NOT EXISTS 'slurm'@'127.0.0.1' IDENTIFIED BY 'slurm';
GRANT ALL ON slurm_acct_db.* TO 'slurm'@'127.0.0.1';
"""


def node_names(port: int) -> tuple[str, ...]:
    """Return the node names for a controller port. They must be unique per cluster, as cgroups are named after them."""
    return tuple(f"node{port + offset}" for offset in NODES)


def write_files(folder: Path, port: int, *, accounts: bool) -> None:
    """Write all files that a cluster's daemons read.

    Args:
        port: The controller's port, one of `PORTS`.
        accounts: Enable accounting.
    """
    for name in ("run", "log", "etc", "state", "spool", "dev", "munge", "mysql", "tmp"):
        (folder / name).mkdir(parents=True, exist_ok=True)
        (folder / name).chmod(0o755)
    host = _host()
    if not _resolves(host):
        with Path("/etc/hosts").open("a") as hosts:
            hosts.write(f"127.0.0.1 {host}\n")
    etc, values = folder / "etc", _values(folder, port)
    (etc / "slurm.conf").write_text((SLURM_CONF + ACCOUNTING * accounts).format(**values))
    other = {"cluster": ANOTHER, **_controller(port + ANOTHER_CONTROLLER)}
    (etc / f"{ANOTHER}.conf").write_text((SLURM_CONF + ACCOUNTING).format(**{**values, **other}))
    (etc / "my.cnf").write_text(MY_CNF.format(**values))
    (etc / "job_submit.lua").write_text(JOB_SUBMIT_LUA)
    (etc / "init.sql").write_text(INIT_SQL)
    (etc / "slurmdbd.conf").write_text(SLURMDBD_CONF.format(**values))
    (etc / "slurmdbd.conf").chmod(0o600)
    # Autodetection of the plugin fails where both versions of cgroups are mounted.
    (etc / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\nCgroupMountpoint=/sys/fs/cgroup\nCgroupAutomount=no\n")
    (etc / "plugstack.conf").touch()
    for number in range(GPUS):  # must be character devices; a link to one works
        link = folder / "dev" / f"nvidia{number}"
        if not link.is_symlink():
            link.symlink_to("/dev/null")
    (etc / "gres.conf").write_text(f"Name=gpu Type=a100 File={folder}/dev/nvidia[0-{GPUS - 1}]\n")


def _values(folder: Path, port: int) -> dict[str, object]:
    match = re.search(r"MemTotal:\s+(\d+)", Path("/proc/meminfo").read_text())
    assert match is not None
    return {
        "cluster": CLUSTER,
        "host": _host(),
        "folder": folder,
        **_controller(port),
        "dbd_port": port + ACCOUNTS,
        "sql_port": port + DATABASE,
        "first_job": 1 + JOBS * PORTS.index(port),
        "proctrack": _proctrack(),
        "gpu_qos": GPU_QOS,
        "cpus": CPUS,
        "gpus": GPUS,
        "grace": GRACE_SECONDS,
        "memory": int(int(match[1]) / 1024 * 0.9 / len(NODES)),
    }


def _controller(port: int) -> dict[str, object]:
    node_ports = ",".join(str(port + offset) for offset in NODES)
    return {"port": port, "nodes": ",".join(node_names(port)), "node_ports": f"[{node_ports}]"}


def _host() -> str:
    return socket.gethostname().split(".")[0]


def _resolves(host: str) -> bool:
    try:
        socket.gethostbyname(host)
    except OSError:
        return False
    return True


def _proctrack() -> str:
    """Prefer the cgroup freezer, which kills all processes of a job at once. linuxproc misses orphaned children."""
    return "proctrack/cgroup" if os.access(FREEZER, os.W_OK) else "proctrack/linuxproc"
