//! The page that brickd serves, in a real browser: the live pool, and names that stay text.

use std::process::Command;
use std::time::Duration;

use tests::cluster::{Cluster, Host, run, wait_until};

const WITHIN: Duration = Duration::from_secs(60);

/// What a browser on this host shows of a page after its script has run for some seconds.
fn shown(host: &Host, page: &str, profile: &std::path::Path) -> String {
    let mut browser: Command = host.command("chromium");
    browser.args([
        "--headless",
        "--disable-gpu",
        "--disable-quic",
        "--no-first-run",
        "--disable-background-networking",
        "--disable-component-update",
        "--disable-sync",
        // Tests run as root, for whom there is no sandbox.
        "--no-sandbox",
        "--virtual-time-budget=6000",
        "--dump-dom",
    ]);
    browser.arg(format!("--user-data-dir={}", profile.display()));
    browser.arg(page).env("HOME", profile);
    run(browser, WITHIN).ok()
}

#[test(requires("chromium"))]
fn a_browser_shows_the_pool_and_names_stay_text() {
    let cluster = Cluster::two_hosts();
    let profile = cluster.folder("browser");
    let (client, gfs02) = (cluster.host("client"), cluster.host("gfs02"));
    let named = cluster.folder("<img src=x onerror=alert(1)>");
    let mut mount = client.command(tests::cluster::program("mount-mortar"));
    mount.arg("gfs01,gfs02:/v01").arg(&named);
    run(mount, WITHIN).ok();
    std::fs::write(named.join("file"), "text").unwrap();

    let page = "http://gfs01:24017/";
    let text = shown(client, page, &profile);
    for words in [
        "<h2>Peers</h2>",
        "v01",
        "this host",
        "&lt;img src=x onerror=alert(1)&gt;",
    ] {
        assert!(text.contains(words), "{words} is not in\n{text}");
    }
    assert!(!text.contains("<img"), "a name became an element\n{text}");
    gfs02.kill_brickd();
    wait_until(WITHIN, "the page tells that a host is away", || {
        shown(client, page, &profile).contains("gfs02 does not answer")
    });
    gfs02.start_brickd();

    // Who may not administer the pool does not see it either.
    cluster.mortar("gfs01", "pool admin-allow peers").ok();
    wait_until(WITHIN, "it is refused", || {
        shown(client, page, &profile).contains("may not administer this pool")
    });
    assert!(shown(cluster.host("gfs02"), page, &profile).contains("<h2>Peers</h2>"));
    run(
        client.script(&profile, &format!("umount '{}'", named.display())),
        WITHIN,
    )
    .ok();
}
