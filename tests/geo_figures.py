#!/usr/bin/env python3
"""Prints what geo-replication costs, for the programs of `cargo build --release`. Arguments select measurements by name.

Needs root, rsync, /dev/net/tun and 8 GiB of disk. Two secured pools of four replica sets are joined by a link of 100 Mbit/s and 50 ms.
"""

import collections
import fcntl
import itertools
import json
import multiprocessing
import os
import random
import select
import statistics
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.dont_write_bytecode = True
from figures import BIN, TESTS, sh  # noqa: E402

BYTES_PER_SECOND, DELAY = 100e6 / 8, 0.025
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
NEAR, FAR = 1, 2


def forward(ends: list[int]) -> None:
    """Carries packets between two tun devices. The queue holds two round trips."""
    queues: list[collections.deque[tuple[float, bytes]]] = [collections.deque(), collections.deque()]
    free_at = [0.0, 0.0]
    while True:
        due = min((it[0][0] for it in queues if it), default=time.monotonic() + 1)
        ready, now = select.select(ends, [], [], max(0, due - time.monotonic()))[0], time.monotonic()
        for side, queue in enumerate(queues):
            if ends[side] in ready and (packet := os.read(ends[side], 1 << 16)) and free_at[side] < now + 4 * DELAY:
                free_at[side] = max(now, free_at[side]) + len(packet) / BYTES_PER_SECOND
                queue.append((free_at[side] + DELAY, packet))
            while queue and queue[0][0] <= now:
                os.write(ends[1 - side], queue.popleft()[1])


def admin(site: int, words: str) -> str:
    return sh(f"{BIN}/mortar --mode=script --socket {site}/1/admin.sock {words} 2>>cli.log")


def start_site(site: int) -> int:
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", b"link", IFF_TUN_NO_PI))
    sh(f"""mkdir {site}; cd {site}; touch net; unshare --net=net ip link set lo up; on="nsenter --net=net"
        ip link set dev link netns $PWD/net; $on ip link set dev link mtu 9000 up
        for n in 1 2 3; do
            $on ip address add 10.77.{site}.$n/16 dev link
            $on {BIN}/brickd --data-dir $n --socket $n/admin.sock --listen 10.77.{site}.$n:24017 --advertise 10.77.{site}.$n >$n.log 2>&1 &
            timeout 20 sh -c "until [ -S $n/admin.sock ]; do sleep 0.1; done"
            {BIN}/mortar --socket 1/admin.sock peer probe 10.77.{site}.$n
        done""")
    admin(site, "pool secure")
    return tun


def bricks(site: int, volume: str, sets: range) -> str:
    return " ".join(f"10.77.{site}.{host}:{Path.cwd()}/{site}/{volume}-{host}-{it}" for it in sets for host in (1, 2))


def mount(site: int, volume: str) -> Path:
    admin(site, f"volume create {volume} replica 2 {bricks(site, volume, range(4))} force")
    admin(site, f"volume start {volume}")
    sh(f"mkdir {volume}; nsenter --net=net {BIN}/mount-mortar 10.77.{site}.1:/{volume} {volume} -o key-dir=1/tls,log-file=$PWD/mount.log >&2", Path(str(site)))
    return Path(f"{site}/{volume}").resolve()


class Session:
    def __init__(self, volume: str) -> None:
        self.volume, self.near, self.far = volume, mount(NEAR, volume), mount(FAR, volume)
        token = self.run(f"accept 10.77.{NEAR}.1::{volume} force", FAR).strip()
        self.run(f"10.77.{FAR}.1::{volume} create --token {token} force")
        self.run("config interval 3600")

    def run(self, words: str, site: int = NEAR) -> str:
        return admin(site, f"volume geo-replication {self.volume} {words}")

    def tree(self) -> Path:
        return next(self.near.glob("tree*"))

    def status(self) -> Any:
        return json.loads(self.run("status --json", FAR))["sessions"][0]

    def round(self, command: str) -> dict[str, int]:
        before = self.status()["last_round"]
        self.run(command)
        wait(lambda: self.status()["last_round"] != before)
        return self.status()["last_round"]


def wait(is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 1800
    while not is_done():
        assert time.monotonic() < deadline
        time.sleep(0.5)


def seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def fill_directory(directory: Path, size: int) -> None:
    directory.mkdir(parents=True)
    for name in range(100):
        file = os.open(directory / str(name), os.O_WRONLY | os.O_CREAT)
        os.write(file, os.urandom(size))
        os.close(file)


def fill(top: Path, files: int, size: int) -> None:
    with multiprocessing.Pool(4) as pool:
        pool.starmap(fill_directory, [(top / f"{it % 10}/{it}", size) for it in range(files // 100)])


def large() -> None:
    session = Session("large")
    sh("for n in 1 2 3; do head -c 100M /dev/urandom >$n; done; sync 1 2 3", session.near)
    took = seconds(lambda: session.round("start"))
    sh(f"diff -r {session.near} {session.far}")
    print(f"first copy of 3 files of 100 MiB: {took:.1f} s, {300 * 2**20 / took / BYTES_PER_SECOND:.0%} of the link")


def small() -> None:
    session, target = Session("small"), mount(FAR, "rsync")
    fill(session.near, 20_000, 4096)
    Path("rsyncd.conf").write_text(f"[far]\npath = {target}\nread only = no\nuid = 0\ngid = 0\n")
    sh(f"nsenter --net={FAR}/net rsync --daemon --config=$PWD/rsyncd.conf </dev/null; sync -f .")
    own = seconds(lambda: session.round("start"))
    other = seconds(lambda: sh(f"nsenter --net={NEAR}/net rsync -a {session.near}/ 10.77.{FAR}.1::far"))
    sh(f"diff -r {target}/0 {session.far}/0")
    print(f"first copy of 20,000 files of 4 KiB: {own:.1f} s; rsync -a: {other:.1f} s")


def change(top: Path, files: int, turn: int) -> None:
    """Makes 100 changes in 30 directories."""
    directories = random.sample(range(files // 100), 30)
    for at in range(100):
        directory = directories[at % 30]
        path = top / f"{directory % 10}/{directory}/{4 * turn + at // 30}"
        if at % 5 < 3:
            path.with_suffix(".new" if at % 5 == 0 else "").write_bytes(os.urandom(4096))
        elif at % 5 == 3:
            path.rename(path.with_suffix(".moved"))
        else:
            path.unlink()


def rounds() -> None:
    def report(what: str, costs: list[dict[str, int]]) -> None:
        cost = {key: statistics.median(it[key] for it in costs) for key in costs[0]}
        print(f"{what}: {cost['millis']} ms, {cost['requests']} requests and {cost['bytes'] / 1024:.0f} KiB on the link, {cost['operations']} to replica sets")

    def measure(files: int, event: Callable[[Session, int], None]) -> dict[str, int]:
        session, turn = sessions[files], next(turns[files])
        session.run("pause")
        session.run("config checkpoint now")
        change(session.tree(), files, turn)
        event(session, turn)
        return session.round("resume")

    def nothing(_session: Session, _turn: int) -> None:
        pass

    def rename(session: Session, turn: int) -> None:
        session.tree().rename(session.near / f"tree{turn}")

    def migrate(session: Session, turn: int) -> None:
        for site in NEAR, FAR:
            job = f"volume remove-brick {session.volume} {bricks(site, session.volume, range(turn % 4, turn % 4 + 1))}"
            admin(site, f"{job} start")
            wait(lambda: any(int(it.split("<")[0]) >= most // 100 for it in admin(site, f"--xml {job} status").split("<files>")[1:]))
            admin(site, f"{job} stop")

    most = int(os.environ.get("MORTAR_TEST_FILES", 300_000))
    sessions = {files: Session(f"files{files}") for files in (3_000, most)}
    turns = {files: itertools.count() for files in sessions}
    for files, session in sessions.items():
        fill(session.near / "tree", files, 0)
        report(f"first copy of {files} empty files", [session.round("start")])
    for when, event in ("", nothing), (" after a rename of the tree", rename), (" after migrations at both sites", migrate):
        costs = [(measure(3_000, nothing), measure(most, event)) for _ in range(5)]
        report("100 changes in 3000 files", [it[0] for it in costs])
        report(f"100 changes in {most} files{when}", [it[1] for it in costs])
    session.run("config interval 5")
    before = session.status()
    wait(lambda: session.status()["last_synced_secs"] > before["last_synced_secs"] + 9)
    print(f"snapshots of idle rounds: {len(set(session.status()['rounds']) - set(before['rounds']))}")
    change(session.tree(), most, next(turns[most]))
    (session.near / "last").touch()
    print(f"lag with an interval of 5 s: {seconds(lambda: wait((session.far / 'last').exists)):.1f} s")
    print(f"promotion: {seconds(lambda: session.run('promote force', FAR)):.1f} s")


if sys.argv[1:2] == ["--sandboxed"]:
    os.chdir(os.environ["TMPDIR"])
    multiprocessing.set_start_method("fork")
    multiprocessing.Process(target=forward, args=([start_site(NEAR), start_site(FAR)],), daemon=True).start()
    try:
        for measurement in large, small, rounds:
            if measurement.__name__ in sys.argv[2:] or not sys.argv[2:]:
                measurement()
    except subprocess.CalledProcessError:
        sh("tail -n 3 cli.log >&2")
        raise
else:
    subprocess.run([TESTS / "sandbox.sh", sys.executable, "-u", Path(__file__).resolve(), "--sandboxed", *sys.argv[1:]], check=True)
