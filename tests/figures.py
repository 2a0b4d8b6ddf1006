#!/usr/bin/env python3
"""Prints the table of docs/reference/performance.md, for the programs of `cargo build --release`.

Needs root, git, rsync, and the packages glusterfs-server, moosefs-master, moosefs-chunkserver and moosefs-client.
All servers run in the namespaces of tests/sandbox.sh, and end with it.
"""

import collections
import fcntl
import json
import os
import select
import statistics
import struct
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable
from pathlib import Path

TESTS = Path(__file__).resolve().parent
BIN = Path(os.environ.setdefault("MORTAR_TEST_BIN_DIR", str(TESTS.parent / "target/release")))
ROUNDS = 5
NOISE_OF_ONE_DIGIT = 0.3
ROUND_TRIP = 0.0005
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
# GlusterFS and MooseFS refuse 127.0.0.1. This address is on the sandbox's loopback device.
ADDRESS = "192.0.2.1"
PROGRAMS = {
    "tar x": "mkdir t; tar xf $TMPDIR/tree.tar -C t",
    "grep -r": "grep -rc import t",
    "rm -rf": "rm -rf t",
    "git checkout": "mkdir g; rm $TMPDIR/git/index; git --git-dir $TMPDIR/git --work-tree g checkout -qf",
    "rsync -a": "rsync -a $TMPDIR/tree/ r",
}

# For each workload, its rate in each directory.
Rates = dict[str, list[float]]


def sh(script: str, cwd: Path | None = None) -> str:
    return subprocess.run(["bash", "-ec", script], cwd=cwd, check=True, stdout=subprocess.PIPE, text=True, timeout=900).stdout


def mortar(number: int, sets: int, *commands: str) -> Path:
    """Starts two brick hosts and a witness, runs `commands`, and mounts their volume."""
    net = f"127.77.{number}"
    sh(f"""exec >&2; mkdir -p pool{number}/mnt; cd pool{number}; PATH={BIN}:$PATH; export MORTAR_SOCKET=$PWD/1/admin.sock
        for n in 1 2 3; do
            brickd --data-dir $n --socket $n/admin.sock --listen {net}.$n:24017 --advertise {net}.$n >$n.log 2>&1 &
            timeout 20 sh -c "until [ -S $n/admin.sock ]; do sleep 0.1; done"
            mortar peer probe {net}.$n
        done
        mortar volume create v01 replica 2 $(for n in $(seq {sets}); do echo {net}.1:$PWD/a$n {net}.2:$PWD/b$n; done) force
        mortar volume start v01
        {"; ".join(f"mortar --mode=script {it}" for it in commands)}
        mount-mortar {net}.1:/v01 mnt -o key-dir=1/tls,log-file=$PWD/mount.log""")
    return Path(f"pool{number}/mnt").resolve()


def glusterfs() -> Path:
    sh(f"""exec >&2; mkdir -p gluster /var/run/gluster
        for private in /var/lib/glusterd /var/log/glusterfs /var/run/gluster; do mount -t tmpfs none $private; done
        glusterd
        gluster --mode=script volume create v replica 2 {ADDRESS}:$PWD/gluster1 {ADDRESS}:$PWD/gluster2 force
        gluster volume start v
        mount -t glusterfs {ADDRESS}:/v gluster""")
    return Path("gluster").resolve()


def moosefs() -> Path:
    sh(f"""exec >&2; mkdir -p moose mfs/{{0,1,2,disk1,disk2}}; cd mfs
        config() {{ printf '%s\\n' WORKING_USER=root WORKING_GROUP=root NICE_LEVEL=0 DATA_PATH=$PWD/$1 "${{@:2}}" >$1.cfg; }}
        printf 'MFSM NEW' >0/metadata.mfs; echo '* / rw,alldirs,admin,maproot=0:0' >exports
        config 0 EXPORTS_FILENAME=$PWD/exports; mfsmaster -c $PWD/0.cfg
        for n in 1 2; do
            echo $PWD/disk$n >hdd$n
            config $n MASTER_HOST={ADDRESS} CSSERV_LISTEN_PORT=943$n HDD_CONF_FILENAME=$PWD/hdd$n; mfschunkserver -c $PWD/$n.cfg
        done
        mfsmount -H {ADDRESS} -o mfsnice=0 ../moose; mfssetgoal 2 ../moose; mfssettrashtime 0 ../moose
        echo >../moose/ready  # Blocks until the chunk servers have registered.""")
    return Path("moose").resolve()


def delay_packets() -> None:
    """Sends all packets of the sandbox through a process that holds each for half a round trip."""
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH", b"slow", IFF_TUN_NO_PI))
    if os.fork() == 0:
        Path("/proc/self/timerslack_ns").write_text("1")
        queue: collections.deque[tuple[float, bytes]] = collections.deque()
        while True:
            if select.select([tun], [], [], max(0, queue[0][0] - time.monotonic()) if queue else None)[0]:
                queue.append((time.monotonic() + ROUND_TRIP / 2, os.read(tun, 1 << 16)))
            while queue and queue[0][0] <= time.monotonic():
                os.write(tun, queue.popleft()[1])
    sh("""sysctl -q net.ipv4.conf.{all,slow}.{accept_local=1,route_localnet=1,rp_filter=0}; ip link set slow mtu 65535 up
        ip route add default dev slow table 7; ip rule add priority 2 table local; ip rule add priority 1 iif lo ipproto tcp table 7
        ip rule delete priority 0""")


def bench(directories: list[Path]) -> Rates:
    """Runs one round of `mortar bench`, in which the directories take turns."""
    report = json.loads(sh(f"{BIN}/mortar --json bench --each 700ms {' '.join(map(str, directories))}"))
    rates = {}
    for work in report["work"]:
        unit, scale = (", MiB", 1 << 20) if work["unit"] == "bytes_per_s" else ("", 1)
        rates[work["name"] + unit] = [rate / scale for rate in work["rates"]]
    return rates


def programs(directories: list[Path]) -> Rates:
    """Runs one round of `PROGRAMS`, and returns names per second. The time includes an fsync of the directory."""
    names = sh("tar tf tree.tar").count("\n")
    empty = [Path(sh("mktemp -d -p $PWD", it).strip()) for it in directories]

    def rate(script: str, directory: Path) -> float:
        began = time.monotonic()
        sh(f"{script}; sync .", directory)
        return names / (time.monotonic() - began)

    return {f"`{name}`": [rate(script, it) for it in empty] for name, script in PROGRAMS.items()}


def print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def print_rows(measure: Callable[[list[Path]], Rates], directories: list[Path], suffix: str = "") -> None:
    """Prints the median of each cell with two digits, or one in a noisy row. A row's noise is half the range of a typical cell."""
    rounds: list[Rates] = []
    for number in range(ROUNDS):
        # The first directory of a round finds the disk idle, so the order rotates.
        shift = number * len(directories) // ROUNDS
        os.sync()
        rates = measure(directories[shift:] + directories[:shift])
        rounds.append({work: it[-shift:] + it[:-shift] for work, it in rates.items()})
    for work in rounds[0]:
        cells = list(zip(*(it[work] for it in rounds)))
        noise = statistics.median((max(it) - min(it)) / 2 / statistics.median(it) for it in cells)
        digits = 1 if noise >= NOISE_OF_ONE_DIGIT else 2
        print_row(work + suffix, *(f"{float(f'{statistics.median(it):.{digits}g}'):,g}" for it in cells), f"{noise:.0%}")


def compare() -> None:
    os.chdir(os.environ["TMPDIR"])
    sh(f"""ip address add {ADDRESS}/32 dev lo; mkdir disk tree full
        tar cf tree.tar --exclude __pycache__ -C {sysconfig.get_path('stdlib')} asyncio email encodings xml; tar xf tree.tar -C tree
        export GIT_DIR=git GIT_WORK_TREE=tree; git init -q; git add -A; git -c user.name=tree -c user.email= commit -qm tree""")
    mounts = {
        "Mortar": mortar(1, 1),
        "GlusterFS": glusterfs(),
        "MooseFS": moosefs(),
        "write-behind": mortar(2, 1, "volume set v01 performance.write-behind on"),
        "full": Path("full").resolve(),
        "TLS": mortar(3, 1, "pool secure"),
        "quota": mortar(4, 1, "volume quota v01 enable", "volume quota v01 limit-usage / 1TB"),
        "two sets": mortar(5, 2),
        "disk": Path("disk").resolve(),
    }
    sh(f"mkdir pool2/mnt/full; {BIN}/mount-mortar 127.77.2.1:/v01/full full -o write-behind=full,key-dir=none,log-file=$PWD/full.log")
    directories = list(mounts.values())
    print_row("per second", *mounts, "noise")
    print("|---" * (len(mounts) + 2) + "|")
    print_rows(bench, directories)
    print_rows(programs, directories)
    delay_packets()
    print_rows(programs, directories, f", {ROUND_TRIP * 1000:g} ms")


if __name__ == "__main__" and sys.argv[1:] == ["--sandboxed"]:
    compare()
elif __name__ == "__main__":
    subprocess.run([TESTS / "sandbox.sh", Path(__file__).resolve(), "--sandboxed"], check=True)
