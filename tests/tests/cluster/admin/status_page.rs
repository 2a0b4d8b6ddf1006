//! Loads brickd's status page in a real browser: it shows the live pool and escapes HTML in names.

use std::process::Command;
use std::time::Duration;

use tests::cluster::{Cluster, Host, run, wait_until};

const WITHIN: Duration = Duration::from_secs(60);

/// Loads `page` in headless Chromium on `host` and returns the DOM after the script has run for a
/// few seconds.
fn rendered_dom(host: &Host, page: &str, profile: &std::path::Path) -> String {
    let mut browser: Command = host.command("chromium");
    browser.args([
        "--headless",
        "--disable-gpu",
        "--disable-quic",
        "--no-first-run",
        "--disable-background-networking",
        "--disable-component-update",
        "--disable-sync",
        // Tests run as root, and Chromium's sandbox does not support root.
        "--no-sandbox",
        "--virtual-time-budget=6000",
        "--dump-dom",
    ]);
    browser.arg(format!("--user-data-dir={}", profile.display()));
    browser.arg(page).env("HOME", profile);
    run(browser, WITHIN).ok()
}

#[test(requires("chromium"))]
fn status_page_shows_the_pool_and_escapes_html_in_names() {
    let cluster = Cluster::two_hosts();
    let profile = cluster.scratch_dir("browser");
    let (client, gfs02) = (cluster.host("client"), cluster.host("gfs02"));
    let named = cluster.scratch_dir("<img src=x onerror=alert(1)>");
    let mut mount = client.command(tests::cluster::program("mount-mortar"));
    mount.arg("gfs01,gfs02:/v01").arg(&named);
    run(mount, WITHIN).ok();
    std::fs::write(named.join("file"), "text").unwrap();

    cluster.mortar("gfs01", "volume quota v01 enable").ok();
    cluster
        .mortar("gfs01", "volume quota v01 limit-usage / 123MB")
        .ok();

    let page = "http://gfs01:24017/";
    let text = rendered_dom(client, page, &profile);
    for expected in [
        "<h2>Peers</h2>",
        "v01",
        "this host",
        "<h3>Quotas</h3>",
        "4.00 KiB",
        "The registry has a quorum",
        "TLS is off",
        "volume create v01",
        "123 MiB",
        "&lt;img src=x onerror=alert(1)&gt;",
    ] {
        assert!(text.contains(expected), "{expected} is not in\n{text}");
    }
    assert!(
        !text.contains("<img"),
        "a name was interpreted as HTML\n{text}"
    );
    let filtered = rendered_dom(client, &format!("{page}?filter=GFS02"), &profile);
    assert!(
        filtered.contains("1 of 2 shown") && filtered.contains("hidden"),
        "{filtered}"
    );
    wait_until(WITHIN, "a chart has a line", || {
        rendered_dom(client, page, &profile).contains("d=\"M0 ")
    });

    gfs02.kill_brickd();
    wait_until(WITHIN, "the page reports the offline host", || {
        let text = rendered_dom(client, page, &profile);
        text.contains("gfs02 does not respond") && text.contains("is no longer in sync")
    });
    gfs02.start_brickd();

    // A host that may not administer the pool cannot view the page either.
    cluster.mortar("gfs01", "pool admin-allow peers").ok();
    wait_until(WITHIN, "the page is denied to the client", || {
        rendered_dom(client, page, &profile).contains("may not administer this pool")
    });
    assert!(rendered_dom(cluster.host("gfs02"), page, &profile).contains("<h2>Peers</h2>"));
    run(
        client.script(&profile, &format!("umount '{}'", named.display())),
        WITHIN,
    )
    .ok();
}
