//! Runs the program `kernel-checks` on Debian 12's Linux 6.1, whose FUSE invalidates fewer pages than
//! that of later kernels.

use std::time::Duration;

use tests::cluster::Cluster;

const TIMEOUT: Duration = Duration::from_secs(480);

#[test(
    long,
    requires("qemu-system-x86_64", "busybox", "/opt/mortar-test-kernel/vmlinuz")
)]
fn appends_mappings_and_two_mounts_work_on_linux_6_1() {
    let cluster = Cluster::one_host();
    let records = tests::scale::pick(120, 5_000);
    let populate = concat!("cp '", env!("CARGO_BIN_EXE_kernel-checks"), "' bin/");
    let init = format!("RECORDS={records}\n{}", include_str!("old_kernel/init.sh"));
    let console = tests::guest::boot(
        &cluster,
        populate,
        &init,
        tests::scale::pick(TIMEOUT, TIMEOUT * 6),
    );
    assert!(console.contains("kernel 6.1."), "another kernel has booted");
    assert!(console.contains("all checks passed"), "a check has failed");
    let problems = [" WARN ", " ERROR "];
    let mut unexpected = console
        .lines()
        .filter(|it| !it.contains(tests::client_processes::RESTARTED.text));
    assert!(!unexpected.any(|line| problems.iter().any(|it| line.contains(it))));
    cluster.assert_logs_clean(&[]);
}
