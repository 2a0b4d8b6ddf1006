//! SQLite shared by two processes of one mount and by two mounts, and PostgreSQL.

use std::fs;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tests::cluster::{AllowedLogLine, Cluster, Mount, RunningCommand, run, wait_until};
use tests::outage::{mounted, verify_and_unmount, workload_timeout};
use tests::scale;
use tests::sqlite::Sqlite;

use super::{BrickFault, run_workload, script};

/// Returns a script that inserts `rows` rows tagged with the writer's name, one transaction per
/// row.
fn inserts(who: &str, rows: usize) -> String {
    format!(
        "i=0; while [ $i -lt {rows} ]; do sqlite3 -bail -cmd '.timeout 120000' db \
         \"BEGIN IMMEDIATE; INSERT INTO t VALUES('{who}', $i, randomblob(1000)); COMMIT;\"; \
         i=$((i+1)); done"
    )
}

fn create_database(cluster: &Cluster, dir: &Path, journal: &str) {
    let make = format!(
        "sqlite3 -bail db 'PRAGMA journal_mode={journal}; \
         CREATE TABLE t(who TEXT, n INTEGER, bytes BLOB, UNIQUE(who, n));'"
    );
    run(script(cluster, dir, &make), workload_timeout()).ok();
}

fn assert_database_intact(cluster: &Cluster, dir: &Path, rows: usize) {
    let check = "sqlite3 db 'PRAGMA integrity_check; SELECT who, count(*), max(n) FROM t \
                 GROUP BY who ORDER BY who;'";
    let output = run(script(cluster, dir, check), workload_timeout()).ok();
    let last = rows - 1;
    assert_eq!(output, format!("ok\na|{rows}|{last}\nb|{rows}|{last}\n"));
}

fn write_ahead_log_of_two_processes(bricks: BrickFault) {
    let rows = scale::pick(60, 1_000);
    let (cluster, mount) = mounted();
    create_database(&cluster, mount.path(), "wal");
    // A third connection stays open so that SQLite does not remove the WAL and its shared memory
    // file.
    let text = format!(
        "mkfifo \"$MIDDLE.hold\"; sqlite3 db <\"$MIDDLE.hold\" & exec 9>\"$MIDDLE.hold\"; \
         echo 'SELECT count(*) FROM t;' >&9; \
         ({}) & a=$!; ({}; : >\"$MIDDLE\"; {}) & b=$!; wait $a; wait $b; exec 9>&-; wait",
        inserts("a", rows),
        inserts("b", rows / 2),
        inserts("b", rows).replace("i=0", &format!("i={}", rows / 2)),
    );
    run_workload(&cluster, &mount, bricks, &text);
    assert_database_intact(&cluster, mount.path(), rows);
    verify_and_unmount(&cluster, mount);
}

#[test(requires("sqlite3"), full_scale)]
fn sqlite_with_a_write_ahead_log_by_two_processes() {
    write_ahead_log_of_two_processes(BrickFault::None);
}

#[test(requires("sqlite3"))]
fn sqlite_with_a_write_ahead_log_by_two_processes_and_a_brick_failure() {
    write_ahead_log_of_two_processes(BrickFault::Kill("gfs01"));
}

fn rollback_journal_from_two_mounts(bricks: BrickFault) {
    let rows = scale::pick(60, 1_000);
    let (cluster, mount) = mounted();
    let other = cluster.mount("client", "gfs02,gfs01:/v01", "");
    create_database(&cluster, mount.path(), "delete");
    let one = RunningCommand::start(script(&cluster, other.path(), &inserts("a", rows)));
    let text = format!(
        "{}; : >\"$MIDDLE\"; {}",
        inserts("b", rows / 3),
        inserts("b", rows).replace("i=0", &format!("i={}", rows / 3)),
    );
    run_workload(&cluster, &mount, bricks, &text);
    one.finish(workload_timeout()).ok();
    assert_database_intact(&cluster, mount.path(), rows);
    assert_database_intact(&cluster, other.path(), rows);
    other.unmount();
    verify_and_unmount(&cluster, mount);
}

#[test(requires("sqlite3"), full_scale)]
fn sqlite_with_a_rollback_journal_from_two_mounts() {
    rollback_journal_from_two_mounts(BrickFault::None);
}

#[test(requires("sqlite3"))]
fn sqlite_with_a_rollback_journal_from_two_mounts_and_a_brick_failure() {
    rollback_journal_from_two_mounts(BrickFault::Kill("gfs02"));
}

/// Returns a shell prelude that defines `start` and `pg PROGRAM ARGUMENTS`, which runs a PostgreSQL
/// program as the user postgres. The server listens only on a Unix socket outside the volume.
fn postgres_prelude(socket: &Path) -> String {
    format!(
        "bin=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1); \
         as='setpriv --reuid postgres --regid postgres --init-groups'; \
         pg() {{ program=$1; shift; $as $bin/$program \"$@\"; }}; sock='{0}'; \
         start() {{ pg pg_ctl -D pg -s -w -t 120 -l pg/log -o \"-k $sock -c listen_addresses=\" start; }}; \
         ",
        socket.display()
    )
}

/// Runs pgbench and crashes the server, then checks that the balances add up, the indexes match
/// their tables, and every committed transaction is in the history table.
fn check_postgres_consistency(bricks: BrickFault) {
    let seconds = scale::pick(6, 60);
    let (cluster, mount) = mounted();
    let socket = cluster.scratch_dir("socket");
    run(
        script(&cluster, &socket, "chmod 1777 ."),
        workload_timeout(),
    )
    .ok();
    let prelude = postgres_prelude(&socket);
    let text = format!(
        "{prelude} chmod 755 .; install -d -o postgres -g postgres -m 700 pg; \
         pg initdb -k --no-sync -D pg -A trust >/dev/null; start; \
         pg pgbench -h $sock -i -s 1 -q postgres 2>/dev/null; : >\"$MIDDLE\"; \
         pg pgbench -h $sock -n -c 3 -T {seconds} postgres 2>/dev/null \
         | sed -n 's/^number of transactions actually processed: //p'"
    );
    let output = run_workload(&cluster, &mount, bricks, &text).stdout;
    let reported: u64 = output
        .trim()
        .parse()
        .unwrap_or_else(|_| panic!("no transaction count in {output:?}"));
    assert!(reported > 0, "pgbench completed no transactions");
    crash_and_recover(&cluster, &mount, &prelude);
    let text = format!(
        "{prelude} pg psql -h $sock -qAt postgres -c \"CREATE EXTENSION amcheck; \
         SELECT count(bt_index_check(oid, true)) > 100 FROM pg_class WHERE relkind = 'i' AND relam = 403; \
         SELECT (SELECT sum(abalance) FROM pgbench_accounts) = (SELECT sum(delta) FROM pgbench_history), \
         (SELECT sum(bbalance) FROM pgbench_branches) = (SELECT sum(delta) FROM pgbench_history), \
         (SELECT sum(tbalance) FROM pgbench_tellers) = (SELECT sum(delta) FROM pgbench_history), \
         (SELECT count(*) FROM pgbench_history) >= {reported};\"; \
         pg pg_ctl -D pg -s -w -t 120 -m fast stop; pg pg_checksums --check -D pg >/dev/null"
    );
    let output = run(script(&cluster, mount.path(), &text), workload_timeout()).ok();
    assert_eq!(output, "t\nt|t|t|t\n");
    verify_and_unmount(&cluster, mount);
}

/// Recovers the crashed database in `pg`, and verifies it. Prints the number of transactions, if the balances add up.
const RECOVER_AND_COUNT: &str = "rm pg/postmaster.pid; start; \
    pg pg_amcheck -h $sock --install-missing --heapallindexed postgres; \
    pg psql -h $sock -qAt postgres -c 'SELECT count(*) FROM pgbench_history HAVING sum(delta) = ALL \
    (SELECT sum(abalance) FROM pgbench_accounts UNION SELECT sum(bbalance) FROM pgbench_branches \
    UNION SELECT sum(tbalance) FROM pgbench_tellers)'; \
    pg pg_ctl -D pg -s -w stop; pg pg_checksums --check -D pg >/dev/null";

#[test(requires("pg_ctlcluster"), long, full_scale)]
fn postgresql_survives_the_loss_of_its_site() {
    let sites = crate::geo::Sites::start();
    let shell = |site: &str, text: &str| {
        sites.shell(
            site,
            &format!(
                "{} chmod 1777 $sock; cd /mnt; {text}",
                postgres_prelude(&sites.cluster.scratch_dir(site))
            ),
        )
    };
    sites.set_up();
    shell(
        "paris",
        "chmod 755 .; install -d -o postgres -g postgres -m 700 pg; pg initdb -k --no-sync -D pg -A trust; \
         start; pg pgbench -h $sock -i -q postgres; pg pgbench -h $sock -n -c 3 -T 900 postgres >/dev/null 2>&1 &",
    );
    for setting in [
        "checkpoint now --wait",
        "interval 1",
        "checkpoint now --wait",
        "checkpoint now --wait",
    ] {
        shell(
            "paris",
            &format!("mortar volume geo-replication v01 config {setting}"),
        );
    }
    sites.while_lost(|| {
        sites.follow("A disaster");
        let count: u64 = shell("oslo", RECOVER_AND_COUNT)
            .trim()
            .parse()
            .expect("the balances add up");
        tests::report::measurement(&format!("transactions at the second site: {count}"));
    });
    sites.follow("The way back");
    sites.follow("A planned switch");
    let [near, far] = ["paris", "oslo"].map(|it| shell(it, "tar --sort=name -c pg | cksum"));
    assert_eq!(near, far);
    sites.assert_equal();
}

/// The tables are in one replica set, and the small WAL segments in another. Checkpoints are frequent.
#[test(requires("pg_ctlcluster", "setfattr"), long, full_scale)]
fn postgresql_recovers_from_each_snapshot() {
    let peers = ["gfs01", "gfs02", "gfs03"];
    let cluster = Cluster::new(&[&peers[..], &["client"]].concat());
    cluster.bootstrap_sets(&peers, 2, 2);

    let (mount, copies) = (
        cluster.mount("client", "gfs01:/v01", ""),
        cluster.scratch_dir("socket"),
    );
    let start = |dir: &Path, text: &str| {
        RunningCommand::start(script(
            &cluster,
            dir,
            &format!("{} {text}", postgres_prelude(&copies)),
        ))
    };
    let setup = "chmod 1777 $sock; chmod 755 .; \
                 set_of() { getfattr --only-values -n trusted.glusterfs.pathinfo $1 | grep -o 'POSIX([^)]*' | sort; }; \
                 make() { install -d -o postgres -g postgres -m 700 $1; setfattr -n user.mortar.placement -v together $1; }; \
                 make pg; for wal in $(seq 99); do make $wal; [ \"$(set_of pg)\" = \"$(set_of $wal)\" ] || break; done; \
                 pg initdb -k --no-sync --wal-segsize 1 -X $PWD/$wal -D pg -A trust; rm pg/pg_wal; mv $wal pg/pg_wal; \
                 [ \"$(set_of pg/base/1/1259)\" != \"$(set_of $(ls pg/pg_wal/0* | tail -n 1))\" ]; \
                 echo 'max_wal_size = 8MB' >>pg/postgresql.conf; start; pg pgbench -h $sock -i -q postgres";
    start(mount.path(), setup).finish(workload_timeout()).ok();
    let mut bench = start(mount.path(), "pg pgbench -h $sock -n -c 3 -T 900 postgres");
    for name in 0..20 {
        std::thread::sleep(Duration::from_secs(1));
        cluster
            .mortar(
                "gfs01",
                &format!("snapshot create {name} v01 no-timestamp force"),
            )
            .ok();
    }
    assert!(bench.is_running());
    start(mount.path(), "pg pg_ctl -D pg -s -w -m immediate stop")
        .finish(workload_timeout())
        .ok();
    bench.finish(workload_timeout());
    let counts = Vec::from_iter((0..20).map(|name| {
        cluster.reset_watchdog();
        let check = format!(
            "cp -a {}/.snaps/{name}/pg .; {RECOVER_AND_COUNT}; rm -r pg",
            mount.path().display()
        );
        start(&copies, &check)
            .finish(workload_timeout())
            .ok()
            .trim()
            .parse::<u64>()
            .expect("the balances add up")
    }));
    tests::report::measurement(&format!("transactions in the snapshots: {counts:?}"));
    assert!(counts.is_sorted() && counts[0] < counts[19]);
    cluster.assert_logs_clean(&[]);
}

/// `MORTAR_TEST_UPGRADE` names another build of the client to upgrade to.
#[test(requires("pg_ctlcluster"), long, full_scale)]
fn pgbench_runs_through_client_kills_an_upgrade_and_an_outage() {
    use tests::client_processes::{RESTARTED, kill_worker};
    let (cluster, mount) = mounted();
    let (host, prelude) = (
        cluster.host("client"),
        postgres_prelude(&cluster.scratch_dir("socket")),
    );
    let start = |text: &str| {
        RunningCommand::start(script(&cluster, mount.path(), &format!("{prelude} {text}")))
    };
    let setup = "chmod 1777 $sock; chmod 755 .; install -d -o postgres -g postgres -m 700 pg; \
                 pg initdb -k --no-sync -D pg -A trust; start; pg pgbench -h $sock -i -q postgres";
    start(setup).finish(workload_timeout()).ok();
    let mut bench = start("pg pgbench -h $sock -n -c 3 -T 180 postgres");
    (0..20).for_each(|_| kill_worker(mount.path(), "fuse-", Duration::from_millis(500)));
    let mut upgrade = host.command(
        std::env::var_os("MORTAR_TEST_UPGRADE")
            .map_or(tests::cluster::program("mount-mortar"), Into::into),
    );
    upgrade.arg("--restart").arg(mount.path());
    assert!(run(upgrade, workload_timeout()).stderr.contains("now runs"));
    host.cut_link();
    std::thread::sleep(Duration::from_secs(120));
    host.restore_link();
    assert!(bench.is_running());
    let report = bench.finish(workload_timeout()).ok();
    tests::report::measurement(&report);
    let check = "pg psql -h $sock -qAt postgres -c 'SELECT count(*) FROM pgbench_history HAVING \
                 sum(delta) = (SELECT sum(abalance) FROM pgbench_accounts)'; \
                 pg pg_ctl -D pg -s -w stop; pg pg_checksums --check -D pg >/dev/null";
    let count = start(check).finish(workload_timeout()).ok();
    assert!(
        !count.is_empty()
            && report.contains(&format!("processed: {count}"))
            && report.contains("failed transactions: 0 ")
    );
    cluster.assert_logs_clean(&[RESTARTED]);
}

/// Kills all PostgreSQL server processes with SIGKILL under load, then restarts the server and
/// checks that it ran crash recovery. The postmaster is stopped first, so that it neither starts
/// nor reaps a process while they are listed. It is killed last: its death lets init reap them.
fn crash_and_recover(cluster: &Cluster, mount: &Mount, prelude: &str) {
    let text = format!(
        "{prelude} pg pgbench -h $sock -n -c 3 -T 60 postgres >/dev/null 2>&1 & \
         bench=$!; before=$(pg psql -h $sock -qAt postgres -c 'SELECT count(*) FROM pgbench_history'); \
         until [ $(pg psql -h $sock -qAt postgres -c 'SELECT count(*) FROM pgbench_history') -gt $before ]; \
         do sleep 0.1; done; \
         main=$(head -n 1 pg/postmaster.pid); kill -STOP $main; \
         all=\"$(ps -o pid= --ppid $main) $main\"; \
         kill -9 $all; wait $bench || true; \
         for pid in $all; do while kill -0 $pid 2>/dev/null; do sleep 0.1; done; done; \
         start; grep -q 'automatic recovery in progress' pg/log"
    );
    run(script(cluster, mount.path(), &text), workload_timeout()).ok();
}

#[test(requires("pg_ctlcluster"), long, full_scale)]
fn postgresql_recovers_from_a_crash() {
    check_postgres_consistency(BrickFault::None);
}

#[test(requires("pg_ctlcluster"), long)]
fn postgresql_recovers_from_a_crash_after_a_brick_failure() {
    check_postgres_consistency(BrickFault::Kill("gfs01"));
}

/// All replicas restart in the middle of a transaction, which loses its lock. A read under the lost
/// lock fails with EIO. SQLite reports that as a malformed database, but the database is intact.
#[test(requires("sqlite3"))]
fn sqlite_gets_eio_after_losing_its_lock_and_the_database_is_intact() {
    let cluster = Cluster::three_peers();
    let source = "gfs01,gfs02,gfs03:/v01";
    let mount = cluster.mount("client", source, "");
    let other = cluster.mount("client", source, "");
    // Create the database through the other mount, and larger than the readahead window.
    let mut made = Sqlite::start(&other.join("db")).unwrap();
    let rows = made.query(
        "CREATE TABLE a(n INTEGER); INSERT INTO a VALUES(1); CREATE TABLE b(bytes BLOB); \
         WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 1500) \
         INSERT INTO b SELECT randomblob(3000) FROM c; SELECT count(*) FROM b;",
    );
    assert_eq!(rows.as_deref(), Ok("1500"));
    let mut sqlite = Sqlite::start(&mount.join("db")).unwrap();
    let one = sqlite.query("BEGIN IMMEDIATE; UPDATE a SET n = 2; SELECT n FROM a;");
    assert_eq!(one.as_deref(), Ok("2"));

    let bricks = ["gfs01", "gfs02"].map(|name| cluster.host(name));
    bricks
        .iter()
        .for_each(|host| host.signal_brickd(Signal::KILL));
    bricks.iter().for_each(|host| host.kill_brickd());
    bricks.iter().for_each(|host| host.start_brickd());
    let lost = "locks are lost";
    wait_until(workload_timeout(), "the client logs the lost lock", || {
        let logs = cluster.host("client").logs();
        let mut texts = logs.iter().map(|log| fs::read_to_string(log).unwrap());
        texts.any(|text| text.contains(lost))
    });
    let read = sqlite
        .query("SELECT sum(length(bytes)) FROM b;")
        .unwrap_err();
    assert!(read.contains("os error 5)"), "{read}");
    drop(sqlite);
    for mount in [&mount, &other] {
        let mut sqlite = Sqlite::start(&mount.join("db")).unwrap();
        let [sound, n, sum] = sqlite
            .query_lines(
                "PRAGMA integrity_check; SELECT n FROM a; SELECT sum(length(bytes)) FROM b;",
            )
            .unwrap();
        assert_eq!([&*sound, &*n, &*sum], ["ok", "1", "4500000"]);
    }
    drop(made);
    cluster.assert_healed_and_equal();
    mount.unmount();
    other.unmount();
    cluster.assert_logs_clean(&[AllowedLogLine {
        text: lost,
        why: "the open transaction held a lock",
    }]);
}
