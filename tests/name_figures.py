#!/usr/bin/env python3
"""Prints the rates of small changes for docs/figures.md, and draws docs/small-changes.svg. It needs what figures.py needs, git and rsync."""

import collections
import fcntl
import math
import os
import select
import statistics
import struct
import subprocess
import sys
import sysconfig
import time
from pathlib import Path

sys.dont_write_bytecode = True
from figures import ADDRESS, BIN, ROUNDS, TESTS, glusterfs, moosefs, mortar, print_table, sh  # noqa: E402

ROUND_TRIP = 0.0005
LOOP = 300
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
PROGRAMS = {
    "tar x": "mkdir t; tar xf $TMPDIR/tree.tar -C t",
    "grep -r": "grep -rc import t",
    "rm -rf": "rm -rf t",
    "cp -r": "cp -r $TMPDIR/tree c",
    "git checkout": "mkdir g; rm $TMPDIR/git/index; git --git-dir $TMPDIR/git --work-tree g checkout -qf",
    "rsync -a": "rsync -a $TMPDIR/tree/ r",
}
CALLS = {
    "mkdir": lambda it: it.with_suffix(".d").mkdir(),
    "create 4 KiB": lambda it: it.write_bytes(bytes(4096)),
    "rename": lambda it: it.rename(it.with_suffix(".new")),
    "unlink": lambda it: it.with_suffix(".new").unlink(),
}
COLORS = ["#9ecae1", "#4292c6", "#08306b", "#e6550d", "#31a354"]

Rates = dict[str, dict[str, float]]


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


def rate(row: str, directory: Path) -> float:
    directory.mkdir(exist_ok=True)
    names = LOOP if row in CALLS else sh("tar tf tree.tar").count("\n")
    began = time.monotonic()
    if row in CALLS:
        for number in range(LOOP):
            CALLS[row](directory / str(number))
    else:
        sh(PROGRAMS[row], directory)
    descriptor = os.open(directory, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)
    return names / (time.monotonic() - began)


def measure(title: str, mounts: dict[str, Path]) -> Rates:
    rates = {}
    for row in PROGRAMS | CALLS:
        rounds = [[rate(row, it / f"{title} {number}") for it in mounts.values()] for number in range(ROUNDS)]
        rates[row] = {name: float(f"{statistics.median(it):.3g}") for name, it in zip(mounts, zip(*rounds))}
    peers = ["GlusterFS", "MooseFS"]
    print_table([title, *mounts, *(f"full / {it}" for it in peers)],
                [[row, *(f"{it:,g}" for it in found.values()), *(f"{found['full'] / found[it]:.1f}" for it in peers)] for row, found in rates.items()])
    return rates


def chart(panels: dict[str, Rates]) -> str:
    """Draws one dot for each rate, on a logarithmic axis."""
    parts = ['<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 320" font-family="sans-serif" font-size="13">', '<rect width="900" height="320" fill="white"/>']
    for left, (title, rates) in zip((110, 510), panels.items()):
        parts.append(f'<text x="{left}" y="18" font-weight="bold">{title}: names per second</text>')
        for power in range(4):
            parts.append(f'<path d="M{left + 110 * power} 28V262" stroke="#ccc"/><text x="{left + 110 * power}" y="278" text-anchor="middle">{10 ** (power + 1):,}</text>')
        for y, (row, found) in zip(range(42, 300, 23), rates.items()):
            parts.append(f'<path d="M{left} {y}h370" stroke="#eee"/>' + (f'<text x="8" y="{y + 4}">{row}</text>' if left == 110 else ""))
            parts += [f'<circle cx="{left + 110 * math.log10(it / 10):.0f}" cy="{y}" r="5" fill="{color}"/>' for it, color in zip(found.values(), COLORS)]
    for x, name, color in zip(range(110, 900, 130), found, COLORS):
        parts.append(f'<circle cx="{x}" cy="302" r="5" fill="{color}"/><text x="{x + 10}" y="306">{name}</text>')
    return "\n".join([*parts, "</svg>\n"])


if sys.argv[1:] == ["--sandboxed"]:
    os.chdir(os.environ["TMPDIR"])
    sh(f"""ip address add {ADDRESS}/32 dev lo; mkdir tree full
        tar cf tree.tar --exclude __pycache__ -C {sysconfig.get_path('stdlib')} asyncio email encodings xml; tar xf tree.tar -C tree
        export GIT_DIR=git GIT_WORK_TREE=tree; git init -q; git add -A; git -c user.name=tree -c user.email= commit -qm tree""")
    systems = {"default": mortar(1, 1), "write-behind": mortar(2, 1, "volume set v01 performance.write-behind on")}
    sh(f"mkdir pool2/mnt/full; {BIN}/mount-mortar 127.77.2.1:/v01/full full -o write-behind=full,key-dir=none,log-file=$PWD/full.log")
    systems |= {"full": Path("full").resolve(), "GlusterFS": glusterfs(), "MooseFS": moosefs()}
    results = {"loopback": measure("loopback", systems)}
    delay_packets()
    results["0.5 ms round trips"] = measure("0.5 ms round trips", systems)
    (TESTS.parent / "docs/small-changes.svg").write_text(chart(results))
else:
    subprocess.run([TESTS / "sandbox.sh", Path(__file__).resolve(), "--sandboxed"], check=True)
