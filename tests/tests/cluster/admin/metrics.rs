//! The metrics that brickd exports under load, during a host failure and after the heal.

use std::fs;
use std::io::{Read, Write};
use std::time::Duration;

use tests::cluster::{Cluster, Host, Mount, Process, wait_until};

const WITHIN: Duration = Duration::from_secs(60);

/// Sends an HTTP `GET` for `page` to brickd and returns the response's header and body.
pub fn get(host: &Host, page: &str) -> (String, String) {
    let mut connection = host.connect(WITHIN).unwrap();
    connection.set_read_timeout(Some(WITHIN)).unwrap();
    write!(
        connection,
        "GET {page} HTTP/1.1\r\nHost: brickd\r\nConnection: close\r\n\r\n"
    )
    .unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).unwrap();
    let (head, text) = response.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), text.to_owned())
}

/// Pipelines a gRPC `POST` behind a `GET`, as a malicious web page could make a browser do. Returns
/// the second response, starting at its status code.
fn post_after_get(host: &Host) -> String {
    let mut connection = host.connect(WITHIN).unwrap();
    connection.set_read_timeout(Some(WITHIN)).unwrap();
    let command = "/mortar.control.Admin/VolumeStatus";
    write!(
        connection,
        "GET /nothing HTTP/1.1\r\nHost: brickd\r\n\r\n\
         POST {command} HTTP/1.1\r\nHost: brickd\r\nConnection: close\r\nContent-Length: 5\r\n\r\n\0\0\0\0\0"
    )
    .unwrap();
    let mut responses = Vec::new();
    connection.read_to_end(&mut responses).unwrap();
    let responses = String::from_utf8_lossy(&responses).into_owned();
    let (_, second) = responses.rsplit_once("HTTP/1.1 ").unwrap();
    second.to_owned()
}

/// Returns the value of the host's first series of metric `name`. The host has only one brick.
fn metric_value(host: &Host, name: &str) -> Option<u64> {
    let (_, text) = get(host, "/metrics");
    let line = text.lines().find(|line| {
        line.strip_prefix(name)
            .is_some_and(|rest| rest.starts_with([' ', '{']))
    })?;
    line.rsplit(' ').next()?.parse().ok()
}

#[test]
fn metrics_reflect_io_and_an_offline_host() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let (one, two) = (cluster.host("gfs01"), cluster.host("gfs02"));
    let (head, text) = get(one, "/metrics");
    assert!(
        head.starts_with("HTTP/1.1 200") && head.contains("openmetrics-text"),
        "{head}"
    );
    assert!(
        text.contains("volume=\"v01\"") && text.ends_with("# EOF\n"),
        "{text}"
    );
    assert!(get(one, "/nothing").0.starts_with("HTTP/1.1 404"));
    let response = post_after_get(one);
    assert!(response.starts_with("404"), "{response}");

    let before = metric_value(two, "mortar_brick_written_bytes_total").unwrap();
    fs::write(mount.join("file"), [7; 1 << 20]).unwrap();
    wait_until(WITHIN, "the written bytes counter grows", || {
        metric_value(two, "mortar_brick_written_bytes_total").unwrap() >= before + (1 << 20)
    });
    assert_eq!(metric_value(one, "mortar_brick_in_sync"), Some(1));
    assert_eq!(metric_value(one, "mortar_peers"), Some(2));

    // The mount reports application latencies every 5 seconds.
    let has = |host: &Host, series: &str| get(host, "/metrics").1.contains(series);
    let of_client = "mortar_client_operation_seconds_count{volume=\"v01\",client=\"";
    wait_until(WITHIN, "the client reports its latencies", || {
        has(one, of_client) || has(two, of_client)
    });
    assert!(has(one, "operation=\"write\"") || has(two, "operation=\"write\""));
    // Prometheus cannot compute quantiles without the +Inf bucket.
    assert!(has(one, "le=\"+Inf\"") || has(two, "le=\"+Inf\""));
    let profile = one.mortar("volume profile v01 info").ok();
    assert!(
        profile.contains("WRITE") && profile.contains("Cumulative Stats:"),
        "{profile}"
    );
    let running = std::sync::atomic::AtomicBool::new(true);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while running.load(std::sync::atomic::Ordering::Relaxed) {
                fs::write(mount.join("busy"), [1; 100_000]).unwrap();
            }
        });
        let busy = |words: &str| {
            words.contains("WRITE") && words.contains(&*mount.path().to_string_lossy())
        };
        let mut top = String::new();
        wait_until(WITHIN, "top shows the mount's writes", || {
            top = one.mortar("top v01 --once").ok();
            busy(&top)
        });
        let recent = one.mortar("volume profile v01 info incremental").ok();
        running.store(false, std::sync::atomic::Ordering::Relaxed);
        assert!(
            recent.contains("Stats of 5 seconds:") && recent.contains("WRITE"),
            "{recent}"
        );
    });

    let trouble = |what: &str| {
        let check = one.mortar("volume status v01 --check");
        // The check may also fail because the test machine's disk is nearly full.
        let is_reported = check.stdout.contains(what);
        assert!(
            !is_reported || !check.status.success(),
            "{}",
            check.combined_output()
        );
        is_reported
    };
    assert!(!trouble("is down"));
    two.kill_brickd();
    fs::write(mount.join("missed"), "by gfs02").unwrap();
    wait_until(WITHIN, "the pending heal entries are counted", || {
        metric_value(one, "mortar_brick_heal_entries").is_some_and(|pending| pending > 0)
    });
    assert!(trouble("is down"));
    two.start_brickd();
    wait_until(WITHIN, "gfs02 is healed", || {
        let pending = metric_value(one, "mortar_brick_heal_entries");
        metric_value(two, "mortar_brick_in_sync") == Some(1) && pending == Some(0)
    });
    cluster.assert_healed_and_equal();
    assert!(!trouble("is down"));
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

#[test]
fn only_the_busiest_mounts_are_reported() {
    let cluster = Cluster::one_host();
    let host = cluster.host("gfs01");
    host.stop_brickd();
    let mut limited = host.brickd_command();
    limited.env("MORTAR_METRICS_CLIENTS", "2");
    let _brickd = Process::start(limited, &host.log());
    let mounts = [(); 4].map(|()| cluster.mount("client", "gfs01:/v01", ""));
    for (at, mount) in mounts.iter().enumerate() {
        for number in 0..[1, 100, 1, 100][at] {
            fs::create_dir(mount.join(format!("{at}-{number}"))).unwrap();
        }
    }
    wait_until(WITHIN, "only the two busy mounts are reported", || {
        let (_, text) = get(host, "/metrics");
        let is_reported = |it: &Mount| text.contains(&format!("\"{}\"", it.path().display()));
        mounts.each_ref().map(is_reported) == [false, true, false, true]
    });
}

#[test]
fn client_latencies_are_exported_after_the_first_set_is_removed() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    let host = cluster.host("gfs01");
    let bricks = ["a", "b"].map(|it| host.brick_spec(it));
    cluster.bootstrap_with_bricks(&["gfs01"], &bricks, 1);
    let remove = |step| {
        host.mortar(&format!("volume remove-brick v01 {} {step}", bricks[0]))
            .ok()
    };
    remove("start");
    wait_until(WITHIN, "the set is empty", || {
        remove("status").contains("run 'commit'")
    });
    remove("commit");
    let mount = cluster.mount("client", "gfs01:/v01", "");
    wait_until(WITHIN, "the mount's latencies are exported", || {
        fs::write(mount.join("file"), "data").unwrap();
        get(host, "/metrics")
            .1
            .contains("mortar_client_operation_seconds_count{")
    });
}
