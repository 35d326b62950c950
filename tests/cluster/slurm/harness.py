"""A real Slurm on two separate hosts. Its GPUs are stand-ins, and it enforces no limit but time."""

from __future__ import annotations

import os
import re
import secrets
import shlex
import stat
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from tests import offline_ray
from tests.hosts import Host, Network, wait_for
from tests.hosts.host import ROOT

SBATCH_FILE = ROOT / "cluster/slurm/magicid.sbatch"
USERS = {"owner": 7001, "teammate": 7002, "outsider": 7003}
EVERYONE = 7100  # As at many sites, all users have the same primary group.
TEAM = 7101
CONFIG = """ClusterName=test
SlurmctldHost=n1
SlurmUser=root
StateSaveLocation=/srv/slurm-state
SlurmdSpoolDir=/srv/slurm-spool
SlurmctldLogFile=/srv/slurmctld.log
SlurmdLogFile=/srv/slurmd.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
DefMemPerCPU=2048
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=2,batch_sched_delay=0
AuthInfo=cred_expire=10  # A requeued job waits this long. The default is 120.
MinJobAge=36000
ReturnToService=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
GresTypes=gpu
NodeName=n[1-2] CPUs=8 RealMemory=20000 Gres=gpu:2
PartitionName=normal Nodes=ALL Default=YES
PartitionName=graceful Nodes=ALL PreemptMode=CANCEL GraceTime=120
PartitionName=urgent Nodes=ALL PriorityTier=2
"""


class Slurm:
    """The cluster. Every user's home is in the folder `shared`, which the network must share."""

    def __init__(self, network: Network, shared: Path) -> None:
        self.shared = shared
        self.home = shared / "owner"
        self._write_files()
        # Jobs must get their tokens and their workers' settings from the product.
        network.environment = {**offline_ray.ENVIRONMENT, "SLURM_CONF": f"{shared}/etc/slurm.conf"}
        self.nodes = [network.add("n1"), network.add("n2")]
        for node in self.nodes:
            del node.environment["OMP_NUM_THREADS"]
            self._mount(node)
            node.require_python_for_other_users()
            self.start_daemons(node)
        assert wait_for(lambda: self.run("sinfo -hN -p normal -o %t").split() == ["idle", "idle"], 120)

    def _write_files(self) -> None:
        accounts = [f"{user}:x:{uid}:{EVERYONE}::{self.shared / user}:/bin/bash\n" for user, uid in USERS.items()]
        files = {
            "slurm.conf": CONFIG,
            "gres.conf": f"Name=gpu File={self.shared}/etc/gpu[0-1]\n",
            "cgroup.conf": "CgroupPlugin=cgroup/v1\n",  # Version 2's plugin would ask systemd for a group.
            "munge.key": secrets.token_hex(32),
            "passwd": "".join(["root:x:0:0::/srv/home:/bin/bash\n", *accounts]),
            "group": f"root:x:0:\nusers:x:{EVERYONE}:\nteam:x:{TEAM}:owner,teammate\n",
        }
        self.shared.chmod(0o755)
        (self.shared / "etc").mkdir()
        for name, text in files.items():
            (self.shared / "etc" / name).write_text(text)
        for number, device in enumerate(("null", "zero")):  # Slurm needs character devices.
            (self.shared / f"etc/gpu{number}").symlink_to(f"/dev/{device}")
        for user, uid in USERS.items():
            (self.shared / user).mkdir()
            offline_ray.prepare_home(self.shared / user)
            os.chown(self.shared / user, uid, EVERYONE)
        (self.shared / "team").mkdir()
        os.chown(self.shared / "team", 0, TEAM)
        (self.shared / "team").chmod(0o2775)

    def _mount(self, node: Host) -> None:
        """Give a node its accounts and its own /run, and hide the machine's control groups from Slurm."""
        mounts = [["--bind", f"{self.shared}/etc/{file}", f"/etc/{file}"] for file in ("passwd", "group")]
        mounts += [["-t", "tmpfs", "none", "/run"], ["-t", "tmpfs", "-o", "ro", "none", "/sys/fs/cgroup"]]
        # The software may be below a closed folder such as /root. The node gets one that holds nothing else.
        closed = set()
        for folder in sorted({Path(folder).resolve() for folder in (ROOT, sys.prefix, sys.base_prefix)}):
            if parents := [parent for parent in folder.parents if not parent.stat().st_mode & stat.S_IXOTH]:
                mounts.append(["--rbind", "-o", "ro,X-mount.mkdir", str(folder), f"/run/open{folder}"])
                closed.add(parents[-1])
        mounts += [["--rbind", f"/run/open{folder}", str(folder)] for folder in closed]
        node.run(" && ".join(shlex.join(["mount", "--no-mtab", *arguments]) for arguments in mounts))

    def start_daemons(self, node: Host) -> None:
        munge = f"munged -f --key-file={self.shared}/etc/munge.key --log-file=/srv/munge.log --seed-file=/srv/seed"
        controller = "slurmctld && " if node is self.nodes[0] else ""
        node.run(f"mkdir -p /run/munge; ({munge} && {controller} slurmd) >/srv/boot.log 2>&1 || ! cat /srv/boot.log")

    def run(self, script: str, user: str = "owner") -> str:
        """Run a shell script in the user's home on the first node, and return its output, also after a failure."""
        login = f"setpriv --reuid={USERS[user]} --regid={EVERYONE} --init-groups env -C {self.shared / user}"
        script = f"umask 022; {login} HOME={self.shared / user} USER={user} bash -c {shlex.quote(script)}"
        return self.nodes[0].run(script, check=False).stdout

    def administer(self, arguments: str) -> None:
        """Run `scontrol` as root."""
        self.nodes[0].run(f"scontrol {arguments}")

    def submit(self, arguments: str, user: str = "owner", variables: str = "") -> Job:
        return Job(self, int(self.run(f"{variables} sbatch --parsable {arguments}", user)), self.shared / user)

    def leftovers(self) -> list[str]:
        """Return the users' processes and their files in the nodes' /tmp."""
        found = []
        for node in self.nodes:
            processes = f"pgrep --list-full --runstates R,S,D,T --group {EVERYONE}"
            found += node.run(f"{processes}; find /tmp -maxdepth 1 -gid {EVERYONE}").stdout.splitlines()
        return found


@dataclass
class Job:
    slurm: Slurm
    id: int
    home: Path

    @property
    def folder(self) -> Path:
        return self.home / f"slurm-{self.id}-magicid"

    def log(self) -> str:
        file = self.home / f"slurm-{self.id}.out"
        return file.read_text(errors="replace") if file.exists() else ""

    def fields(self) -> dict[str, str]:
        return dict(re.findall(r"(\w+)=(\S*)", self.slurm.run(f"scontrol show job {self.id}")))

    def has_ended(self) -> bool:
        return self.fields()["JobState"] not in ("PENDING", "RUNNING", "COMPLETING")

    def wait_until(self, condition, seconds: float = 300, pause_s: float = 0.2) -> None:
        """Wait for a condition, and fail early if the job ends without it."""
        deadline = time.monotonic() + seconds
        while not wait_for(condition, 3, pause_s):
            assert (time.monotonic() < deadline and not self.has_ended()) or condition(), self.log()

    def wait_for_line(self, text: str, count: int = 1, seconds: float = 300) -> None:
        self.wait_until(lambda: self.log().count(text) >= count, seconds)

    def result(self, seconds: float = 300) -> tuple[str, int, int]:
        """Wait for the job's end, and return its state, its exit code and how often it was requeued."""
        assert wait_for(self.has_ended, seconds, 2), self.log()
        print(self.log())  # pytest shows it if the test fails.
        fields = self.fields()
        return fields["JobState"], int(fields["ExitCode"].partition(":")[0]), int(fields["Restarts"])

    def warn(self) -> None:
        """Send the signal that Slurm sends before the time limit."""
        self.slurm.run(f"scancel --batch --signal=USR1 {self.id}")
