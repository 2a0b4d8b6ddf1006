//! Inodes above `inode-limit` are evicted, except those in use.

use std::time::Duration;

use tests::cluster::{Cluster, run};

#[test(also(Fuser))]
fn bind_mounted_and_executing_files_keep_their_dentries() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "inode-limit=50");
    let script = format!(
        "m={}; mkdir $m/many; echo below >$m/target; echo above >local; touch $m/source one two
        mount --bind local $m/target; mount --bind $m/source one
        cp /bin/sleep $m/; $m/sleep 600 >/dev/null 2>&1 & running=$!
        trap 'kill $running; wait; umount two one $m/target' EXIT
        (cd $m/many; seq 500 | xargs touch)
        test -e \"$(readlink /proc/$running/exe)\"; mount --bind one two; cat $m/target",
        mount.path().display()
    );
    let script = cluster
        .host("client")
        .script(&cluster.scratch_dir("local"), &script);
    assert_eq!(run(script, Duration::from_secs(120)).ok(), "above\n");
}
