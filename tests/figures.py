#!/usr/bin/env python3
"""Prints the tables of docs/figures.md, for the programs of `cargo build --release`.

Needs root and the packages glusterfs-server, moosefs-master, moosefs-chunkserver and moosefs-client.
All servers run in the namespaces of tests/sandbox.sh, and end with it.
"""

import json
import os
import statistics
import subprocess
import sys
import sysconfig
import time
from pathlib import Path

TESTS = Path(__file__).resolve().parent
BIN = Path(os.environ.setdefault("MORTAR_TEST_BIN_DIR", str(TESTS.parent / "target/release")))
ROUNDS = 3
# GlusterFS and MooseFS refuse 127.0.0.1. This address is on the sandbox's loopback device.
ADDRESS = "192.0.2.1"
PROGRAMS = {"`tar x`": "mkdir lib; tar xf $TMPDIR/tree.tar -C lib", "`grep -r`": "grep -rc import lib", "`rm -r`": "rm -r lib"}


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


def measure(directories: list[Path]) -> dict[str, list[float]]:
    """Runs one round, in which the directories take turns. Returns their rates for each workload."""
    report = json.loads(sh(f"{BIN}/mortar --json bench --each 700ms {' '.join(map(str, directories))}"))
    rates = {}
    for work in report["work"]:
        unit, scale = (", MiB", 1 << 20) if work["unit"] == "bytes_per_s" else ("", 1)
        rates[work["name"] + unit] = [rate / scale for rate in work["rates"]]
    names = sh("tar tf tree.tar").count("\n")
    for name, script in PROGRAMS.items():
        for directory in directories:
            began = time.monotonic()
            sh(script, directory)
            rates.setdefault(f"{name}, names", []).append(names / (time.monotonic() - began))
    return rates


def print_table(headings: list[str], rows: list[list[str]]) -> None:
    for cells in [headings, ["---"] * len(headings), *rows]:
        print("|", " | ".join(cells), "|")
    print(flush=True)


def compare() -> None:
    os.chdir(os.environ["TMPDIR"])
    sh(f"ip address add {ADDRESS}/32 dev lo; mkdir disk")
    sh(f"tar cf tree.tar --exclude __pycache__ -C {sysconfig.get_path('stdlib')} asyncio email encodings xml")
    systems = {"GlusterFS": glusterfs(), "MooseFS": moosefs(), "the bare disk": Path("disk").resolve(), "Mortar": mortar(1, 1)}
    variants = {
        "write-behind": mortar(2, 1, "volume set v01 performance.write-behind on"),
        "TLS": mortar(3, 1, "pool secure"),
        "a quota": mortar(4, 1, "volume quota v01 enable", "volume quota v01 limit-usage / 1TB"),
        "two sets": mortar(5, 2),
    }
    mounts = systems | variants
    rounds = [measure(list(mounts.values())) for _ in range(ROUNDS)]
    # The ratios are those of the rounded figures.
    rows = {work: {name: float(f"{statistics.median(it[work][at] for it in rounds):.3g}") for at, name in enumerate(mounts)} for work in rounds[0]}
    shown, peers = ["Mortar", "GlusterFS", "MooseFS", "the bare disk"], ["GlusterFS", "MooseFS"]
    print_table(["per second", *shown, *(f"Mortar / {it}" for it in peers)],
                [[work, *(f"{row[it]:,g}" for it in shown), *(f"{row['Mortar'] / row[it]:.1f}" for it in peers)] for work, row in rows.items()])
    print_table(["per second", "default", *variants],
                [[work, f"{row['Mortar']:,g}", *(f"{row[it]:,g} ({row[it] / row['Mortar']:.2f})" for it in variants)] for work, row in rows.items()])


if __name__ == "__main__" and sys.argv[1:] == ["--sandboxed"]:
    compare()
elif __name__ == "__main__":
    subprocess.run([TESTS / "sandbox.sh", Path(__file__).resolve(), "--sandboxed"], check=True)
    subprocess.run("cargo test --workspace --bench fleet --bench recovery".split(), cwd=TESTS.parent, check=True)
