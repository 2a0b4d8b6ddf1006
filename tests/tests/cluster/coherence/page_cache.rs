//! Runs the program `kernel-checks` on this machine's kernel.

use std::time::Duration;

use tests::cluster::{Cluster, run};

const TIMEOUT: Duration = Duration::from_secs(300);

fn check(prefix: &str, records: usize, options: &str) {
    let cluster = Cluster::one_host();
    let mounts = [(); 2].map(|()| cluster.mount("client", "gfs01:/v01", options));
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_kernel-checks"));
    command.args(mounts.each_ref().map(|it| it.path()));
    command.args([&records.to_string(), prefix]);
    println!("{}", run(command, TIMEOUT).ok());
    mounts.into_iter().for_each(|it| it.unmount());
    cluster.assert_logs_clean(&[]);
}

#[test(busy, also(Fuser))]
fn readers_and_mappings_see_the_appends_of_their_own_mount() {
    check("own", 500, "");
}

#[test(busy)]
fn readers_see_the_appends_of_their_own_mount_without_leases() {
    check("own", 500, "attribute-timeout=1");
}

#[test(guarantee, busy)]
fn readers_see_no_padding_while_both_mounts_append() {
    check("both", 300, "");
}
