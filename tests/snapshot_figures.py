#!/usr/bin/env python3
"""Prints what snapshots cost, for the programs of `cargo build --release`. Arguments select measurements by name.

Needs root and 12 GiB of disk. Two pools of four replica sets take turns, and only the second has snapshots.

`MORTAR_TEST_SCALE=full snapshot_figures.py image` makes a million writes. Their 250 GiB go to a zram device.
"""

import itertools
import json
import os
import random
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

sys.dont_write_bytecode = True
from figures import BIN, TESTS, mortar, sh  # noqa: E402

ROUNDS = 5
FULL_SCALE = os.environ.get("MORTAR_TEST_SCALE") == "full"
PAGE, BLOCK, MIB, TB = 1 << 12, 1 << 16, 1 << 20, 10**12
NAMES = (f"s{it}" for it in itertools.count())


def admin(mount: Path, words: str) -> str:
    return sh(f"{BIN}/mortar --mode=script --socket {mount.parent}/1/admin.sock {words}")


def snapshot(mount: Path) -> str:
    name = next(NAMES)
    admin(mount, f"snapshot create {name} v01 no-timestamp force")
    return name


def history_bytes(mount: Path) -> int:
    return sum(it["bytes"] for it in json.loads(admin(mount, "--json snapshot status"))["snapshots"])


def seconds(work: Callable[..., object], *arguments: object) -> float:
    began = time.monotonic()
    work(*arguments)
    return time.monotonic() - began


def write(path: Path, offsets: range | list[int], size: int, flags: int = 0) -> None:
    file, data = os.open(path, os.O_WRONLY | os.O_CREAT | flags), os.urandom(size)
    for offset in offsets:
        os.pwrite(file, data, offset)
    os.close(file)


def fill(top: Path, directories: int) -> None:
    for directory in range(directories):
        (top / str(directory)).mkdir(parents=True)
        for name in range(100):
            write(top / f"{directory}/{name}", [0], PAGE)


def ratio(what: str, pairs: list[list[float]]) -> None:
    print(f"{what}: {statistics.median(b / a for a, b in pairs):.2f} times as long ({statistics.median(a for a, _ in pairs):.3f} s without)")


def writes(plain: Path, snapped: Path) -> None:
    def overwrite(mount: Path) -> None:
        sh("dd if=/dev/zero of=stream bs=1M count=128 conv=notrunc,fsync status=none", mount)

    blocks = random.sample(range(0, 32 * MIB, BLOCK), 512)
    works: dict[str, Callable[[Path], None]] = {
        "first synced 4 KiB write to a block": lambda it: write(it / "image", blocks, PAGE, os.O_DSYNC),
        "writes to saved blocks": lambda it: write(it / "image", blocks * 10, PAGE),
        "first sequential overwrite, synced": overwrite,
        "new files": lambda it: fill(it / next(NAMES), 15),
    }
    for mount in plain, snapped:
        write(mount / "image", range(0, 32 * MIB, MIB), MIB)
        overwrite(mount)
    times: dict[str, list[list[float]]] = {what: [] for what in works}
    for _ in range(ROUNDS):
        snapshot(snapped)
        for what, work in works.items():
            times[what].append([seconds(work, it) for it in (plain, snapped)])
    for what, pairs in times.items():
        ratio(what, pairs)


def removals(plain: Path, snapped: Path) -> None:
    for mount, part in itertools.product((plain, snapped), range(ROUNDS)):
        fill(mount / f"tree{part}", 200 // ROUNDS)
    snapshot(snapped)
    ratio("rm -rf of 20,000 files", [[seconds(sh, f"rm -rf tree{part}", it) for it in (plain, snapped)] for part in range(ROUNDS)])
    versions = sh("find a*/.mortar-history -type f ! -name '*.kept' -printf '%k\\n'", snapped.parent).split()
    print(f"history of a directory of 100 files: {statistics.mean(map(int, versions)):.1f} KiB")


def image(_: Path, snapped: Path) -> None:
    def memory() -> int:
        return sum(map(int, sh("ps -C brickd -o rss=").split())) >> 10

    def content(offset: int) -> bytes:
        """Differs for each block. A page that repeats one word takes no memory in zram."""
        return (offset + 1).to_bytes(8, "little") * (BLOCK // 8)

    blocks = random.sample(range(0, TB, BLOCK), 1_000_000 if FULL_SCALE else 10_000)
    step, update = len(blocks) // 10, b"\xff" * PAGE
    with open(snapped / "huge", "w+b", buffering=0) as live:
        for offset in sorted(blocks):
            os.pwrite(live.fileno(), content(offset), offset)
        name = snapshot(snapped)
        print(f"a sparse image of 1 TB: the servers use {memory()} MiB of memory")
        for done, offset in enumerate(blocks, 1):
            os.pwrite(live.fileno(), update, offset)
            if done % step == 0:
                print(f"after {done:,} scattered writes: {history_bytes(snapped) >> 20:,} MiB of history, {memory()} MiB of memory")
        with open(snapped / f".snaps/{name}/huge", "rb") as saved:
            for offset in random.sample(blocks, len(blocks) // 50):
                assert os.pread(saved.fileno(), BLOCK, offset) == content(offset), offset
                assert os.pread(live.fileno(), BLOCK, offset) == update + content(offset)[PAGE:], offset
    print(f"its removal: {seconds(os.unlink, snapped / 'huge'):.3f} s")


def reads(_: Path, snapped: Path) -> None:
    write(snapped / "read", range(0, 128 * MIB, MIB), MIB)
    fill(snapped / "small", 10)
    oldest = snapshot(snapped)
    print(f"an unchanged volume: {history_bytes(snapped)} bytes")
    for number in range(64):
        snapshot(snapped)
        write(snapped / "read", [number * MIB], PAGE)

    def cold(script: str, below: str) -> float:
        sh(f"mkdir -p cold; {BIN}/mount-mortar 127.77.2.1:/v01 cold -o key-dir=none,log-file=$PWD/cold.log")
        taken = seconds(sh, script, Path("cold") / below)
        sh("umount cold")
        return taken

    for what, script in {"a file with 64 versions": "cat read >/dev/null", "small files": "cat small/*/* >/dev/null"}.items():
        ratio(f"reading {what} behind 64 snapshots", [[cold(script, it) for it in ("", f".snaps/{oldest}")] for _ in range(ROUNDS)])


@contextmanager
def load(mount: Path, files: int) -> Iterator[list[float]]:
    """Overwrites files in turn, and records how long each write takes."""
    stopped, latencies = threading.Event(), []
    opened = [os.open(mount / f"load{it}", os.O_WRONLY | os.O_CREAT) for it in range(files)]

    def run() -> None:
        for file in itertools.takewhile(lambda _: not stopped.is_set(), itertools.cycle(opened)):
            latencies.append(seconds(os.pwrite, file, os.urandom(PAGE), 0))

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    yield latencies
    assert thread.is_alive()
    stopped.set()
    thread.join()
    for file in opened:
        os.close(file)


def pause(*_: Path) -> None:
    mount, pauses = mortar(3, 20, "volume set v01 cluster.placement file"), []
    with load(mount, 60) as latencies:
        for _round in range(100):
            latencies.clear()
            snapshot(mount)
            time.sleep(0.1)
            pauses.append(max(latencies) * 1000)
    pauses.sort()
    print(f"slowest write during each of 100 snapshots of 20 sets: median {pauses[50]:.0f} ms, 99th percentile {pauses[98]:.0f} ms, longest {pauses[99]:.0f} ms")
    admin(mount, "volume stop v01")


def migrations(_: Path, snapped: Path) -> None:
    def checksum(name: str) -> str:
        return sh(f"sleep 0.2; cd .snaps/{name}; cat load* moving/*/* big* | cksum", snapped)

    def bricks(number: int) -> str:
        return f"127.77.2.1:{snapped.parent}/a{number} 127.77.2.2:{snapped.parent}/b{number}"

    fill(snapped / "moving", 20)
    sums = {}
    with load(snapped, 20):
        admin(snapped, f"volume add-brick v01 {bricks(5)} force")
        for job in "volume rebalance v01", f"volume remove-brick v01 {bricks(1)}":
            began = time.monotonic()
            for turn in range(60):
                write(snapped / f"big{turn % 2}", range(0, 16 * MIB, MIB), MIB)
                name = snapshot(snapped)
                sums[name] = checksum(name)
                status = admin(snapped, f"--xml {job} {'status' if turn else 'start'}")
                if turn and "in progress" not in status:
                    break
                time.sleep(max(0, began + 10 * (turn + 1) - time.monotonic()))
            assert "completed" in status, status
            print(f"{job.split()[1]} under load, with a snapshot every 10 s: done within {time.monotonic() - began:.0f} s")
            admin(snapped, f"{job} {'stop' if 'rebalance' in job else 'commit'}")
    sh("echo 2 >/proc/sys/vm/drop_caches")
    assert sums == {it: checksum(it) for it in sums}


@contextmanager
def compressed_disk() -> Iterator[None]:
    """Sets ZRAM_DEVICE to a new zram device. Unlike a mount, it does not disappear with the sandbox."""
    os.environ["ZRAM_DEVICE"] = sh("zramctl --find --size 400G").strip()
    try:
        yield
    finally:
        sh("for _ in $(seq 300); do zramctl --reset $ZRAM_DEVICE && exit; sleep 1; done; false")


if sys.argv[1:2] == ["--sandboxed"]:
    if FULL_SCALE:
        sh("mkfs.ext4 -q -E nodiscard $ZRAM_DEVICE; mount -o noinit_itable $ZRAM_DEVICE $TMPDIR")
    os.chdir(os.environ["TMPDIR"])
    mounts = mortar(1, 4), mortar(2, 4)
    for measurement in writes, removals, image, reads, migrations, pause:
        if measurement.__name__ in sys.argv[2:] or not sys.argv[2:]:
            measurement(*mounts)
            admin(mounts[1], "snapshot delete all --now")
            sh("while find [ab]*/ -maxdepth 2 -path '*/.mortar-history/*' | grep -q .; do sleep 0.5; done", mounts[1].parent)
else:
    with compressed_disk() if FULL_SCALE else nullcontext():
        subprocess.run([TESTS / "sandbox.sh", sys.executable, "-u", Path(__file__).resolve(), "--sandboxed", *sys.argv[1:]], check=True)
