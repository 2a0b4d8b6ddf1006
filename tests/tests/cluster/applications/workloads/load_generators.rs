//! Load generators that verify their data: fio, dbench and stress-ng.

use tests::outage::{mounted, verify_and_unmount};
use tests::scale;

use super::{BrickFault, run_workload};

/// The stress-ng stressors of class "filesystem" that pass on ext4 and need no feature specific to
/// local disks. CI runs only the first `STRESSORS_OF_CI`.
const STRESSORS: [&str; 35] = [
    "access",
    "copy-file",
    "dentry",
    "fallocate",
    "fcntl",
    "flock",
    "fpunch",
    "link",
    "lockf",
    "rename",
    "utime",
    "xattr",
    "chmod",
    "chown",
    "dir",
    "dirdeep",
    "dirmany",
    "dup",
    "filename",
    "fsize",
    "fstat",
    "getdent",
    "handle",
    "hdd",
    "io",
    "iomix",
    "lease",
    "locka",
    "lockofd",
    "mknod",
    "open",
    "symlink",
    "sync-file",
    "touch",
    "verity",
];
const STRESSORS_OF_CI: usize = 12;

/// Runs fio in several I/O modes, reading back every written block and verifying its checksum.
fn fio_verifies(fault: BrickFault) {
    let mib = scale::pick(24, 512);
    let (cluster, mount) = mounted();
    let one = |name: &str, how: &str| {
        format!(
            "fio --name={name} --directory=. --size={mib}m --bs=4k-64k --verify=crc32c \
             --verify_fatal=1 --do_verify=1 --fallocate=none --output-format=terse {how} >/dev/null"
        )
    };
    let text = format!(
        "{}; : >\"$MIDDLE\"; {}; {}; {}; {}",
        one("sequential", "--rw=write --ioengine=psync"),
        one(
            "random",
            "--rw=randwrite --ioengine=psync --fsync=32 --numjobs=2"
        ),
        one("mapped", "--rw=randwrite --ioengine=mmap"),
        one(
            "direct",
            "--rw=randwrite --ioengine=libaio --iodepth=16 --direct=1"
        ),
        one("mixed", "--rw=randrw --ioengine=psync --fdatasync=16"),
    );
    run_workload(&cluster, &mount, fault, &text);
    verify_and_unmount(&cluster, mount);
}

#[test(requires("fio"), full_scale)]
fn fio_reads_back_what_it_wrote() {
    fio_verifies(BrickFault::None);
}

#[test(requires("fio"))]
fn fio_reads_back_what_it_wrote_with_a_brick_failure() {
    fio_verifies(BrickFault::Kill("gfs02"));
}

/// A harmless dbench message, printed when its System V semaphore key is already in use. dbench
/// continues without the semaphore, and the file system is not involved.
const SEMAPHORE_WARNING: &str = "failed to create barrier semaphore";

fn dbench_runs(fault: BrickFault) {
    let seconds = scale::pick(8, 60);
    let (cluster, mount) = mounted();
    let text = format!("dbench -D . -t {seconds} 4 & bench=$!; : >\"$MIDDLE\"; wait $bench");
    let output = run_workload(&cluster, &mount, fault, &text).stdout;
    assert!(output.contains("Throughput"), "{output}");
    let failed = |line: &&str| line.contains("failed") && !line.contains(SEMAPHORE_WARNING);
    assert_eq!(output.lines().find(failed), None, "{output}");
    verify_and_unmount(&cluster, mount);
}

#[test(requires("dbench"), full_scale)]
fn dbench_with_four_clients() {
    dbench_runs(BrickFault::None);
}

#[test(requires("dbench"))]
fn dbench_with_four_clients_and_a_brick_failure() {
    dbench_runs(BrickFault::Kill("gfs01"));
}

fn stress(fault: BrickFault) {
    let (operations, seconds) = scale::pick((30, 2), (2_000, 20));
    let (cluster, mount) = mounted();
    let stressors = &STRESSORS[..scale::pick(STRESSORS_OF_CI, STRESSORS.len())];
    let (first, second) = stressors.split_at(stressors.len() / 2);
    let run = |stressors: &[&str]| {
        let each = stressors.iter().map(|name| {
            format!(
                "stress-ng -q --verify --temp-path . --{name} 1 --{name}-ops {operations} -t {seconds}"
            )
        });
        each.collect::<Vec<_>>().join("; ")
    };
    let text = format!("{}; : >\"$MIDDLE\"; {}", run(first), run(second));
    run_workload(&cluster, &mount, fault, &text);
    verify_and_unmount(&cluster, mount);
}

#[test(requires("stress-ng"), full_scale)]
fn stress_ng_filesystem_stressors_pass() {
    stress(BrickFault::None);
}

#[test(requires("stress-ng"))]
fn stress_ng_filesystem_stressors_pass_with_a_brick_failure() {
    stress(BrickFault::Kill("gfs01"));
}
