//! Runs the commands that `doctor` and `heal info` suggest, verbatim from their output, and checks
//! that they fix the problem.

mod rare_faults;

use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::time::Duration;

use serde_json::Value;
use tests::cluster::{Cluster, Host, VOLUME, wait_until};

const WITHIN: Duration = Duration::from_secs(60);
const SOURCE: &str = "gfs01,gfs02:/v01";

/// Returns the first `doctor` finding that contains the given text, followed by its suggested fix.
fn doctor_finding(host: &Host, words: &str) -> Option<String> {
    let json: Value = serde_json::from_str(&host.mortar("--json doctor").stdout).unwrap();
    let findings = json["findings"].as_array().unwrap().iter();
    let mut texts = findings.map(|it| format!("{} {}", it["words"], it["cure"]));
    texts.find(|text| text.contains(words))
}

/// Extracts the arguments of each single-quoted `mortar` command in `text`.
fn quoted_commands(text: &str) -> Vec<String> {
    let quoted = text.split("'mortar ").skip(1);
    quoted
        .map(|rest| rest.split('\'').next().unwrap().to_owned())
        .collect()
}

/// Waits for a `doctor` finding that contains the given text, runs its suggested commands that
/// start with the given prefix, and waits until the finding disappears. The pairs replace
/// placeholders in the commands with values.
#[track_caller]
fn apply_suggested_fix(host: &Host, words: &str, prefix: &str, placeholders: &[(&str, &str)]) {
    let mut suggested = Vec::new();
    wait_until(
        WITHIN,
        &format!("doctor reports '{words}' and suggests '{prefix}'"),
        || {
            suggested = quoted_commands(&doctor_finding(host, words).unwrap_or_default());
            suggested.retain(|command| command.starts_with(prefix));
            !suggested.is_empty()
        },
    );
    for command in suggested {
        let fill = |command: String, (blank, value): &(&str, &str)| command.replace(blank, value);
        host.mortar(&placeholders.iter().fold(command, fill)).ok();
    }
    wait_until(
        WITHIN,
        &format!("doctor no longer reports '{words}'"),
        || doctor_finding(host, words).is_none(),
    );
}

fn assert_serves(cluster: &Cluster, source: &str) {
    let mount = cluster.mount("client", source, "");
    assert_eq!(fs::read_to_string(mount.join("file")).unwrap(), "kept");
    fs::write(mount.join("other"), "new").unwrap();
    mount.unmount();
}

fn with_a_file(cluster: Cluster) -> Cluster {
    let mount = cluster.mount("client", SOURCE, "");
    fs::write(mount.join("file"), "kept").unwrap();
    mount.unmount();
    cluster
}

#[test]
fn suggested_fixes_for_volumes_and_bricks_work() {
    let cluster = with_a_file(Cluster::three_peers());
    let (admin, host) = (cluster.host("gfs03"), cluster.host("gfs02"));
    let (brick, spec) = (cluster.brick("gfs02"), host.brick_spec("brick"));
    let spec = spec.replace(
        host.brick("brick").to_str().unwrap(),
        brick.to_str().unwrap(),
    );

    admin.mortar("volume stop v01").ok();
    apply_suggested_fix(admin, "is not started", "volume start", &[]);
    cluster.wait_in_sync(VOLUME);

    admin
        .mortar("volume set v01 auth.reject no-such-host.invalid")
        .ok();
    apply_suggested_fix(
        admin,
        "auth.reject of volume v01",
        "volume set",
        &[("HOST,...", "192.0.2.1")],
    );

    admin.mortar(&format!("brick stop {spec}")).ok();
    apply_suggested_fix(admin, " is down", "", &[]);
    cluster.wait_healed(VOLUME);

    // First the brick's disk is mounted late, then it is replaced by an empty one.
    let away = brick.with_extension("away");
    for (is_mounted_late, prefix) in [(true, "volume start"), (false, "volume reset-brick")] {
        host.stop_brickd();
        fs::rename(&brick, &away).unwrap();
        fs::create_dir(&brick).unwrap();
        host.start_brickd();
        if is_mounted_late {
            let mut suggested = Vec::new();
            wait_until(WITHIN, "doctor reports the empty brick", || {
                suggested = quoted_commands(
                    &doctor_finding(admin, "it has no .mortar").unwrap_or_default(),
                );
                !suggested.is_empty()
            });
            fs::rename(&away, &brick).unwrap();
            assert!(suggested[0].starts_with(prefix), "{suggested:?}");
            admin.mortar(&suggested[0]).ok();
        } else {
            apply_suggested_fix(admin, "it has no .mortar", prefix, &[]);
        }
        cluster.wait_healed(VOLUME);
    }

    // Mismatched attributes, which a scrub does not repair.
    let backup = cluster.backup(VOLUME);
    let wrong = cluster.brick(&backup.name);
    fs::set_permissions(wrong.join("file"), fs::Permissions::from_mode(0o400)).unwrap();
    admin.mortar("volume heal v01 full").ok();
    wait_until(WITHIN, "the scrub reports the mismatch", || {
        doctor_finding(admin, "differ in 1 places").is_some()
    });
    let listed = admin
        .mortar(&quoted_commands(&doctor_finding(admin, "differ in").unwrap())[0])
        .ok();
    for command in quoted_commands(&listed) {
        let wrong = format!("{}:{}", backup.name, wrong.display());
        admin.mortar(&command.replace("BRICK", &wrong)).ok();
    }
    cluster.assert_healed_and_equal();
    assert_eq!(doctor_finding(admin, "differ in"), None);
    assert_serves(&cluster, SOURCE);
}

#[test]
fn suggested_fixes_for_hosts_work() {
    let cluster = with_a_file(Cluster::two_hosts());
    let [first, second] = ["gfs01", "gfs02"].map(|name| cluster.host(name));

    second.stop_brickd();
    fs::remove_dir_all(second.data_dir()).unwrap();
    second.start_brickd();
    wait_until(WITHIN, "doctor reports the unknown peer", || {
        doctor_finding(first, "is not a known peer").is_some()
    });
    let suggested = quoted_commands(&doctor_finding(first, "is not a known peer").unwrap());
    // In a two-peer pool, the second suggested command must run first.
    suggested
        .iter()
        .rev()
        .for_each(|command| drop(first.mortar(command).ok()));
    cluster.wait_healed(VOLUME);
    assert_serves(&cluster, SOURCE);

    // Both hosts lose power, and one never returns.
    for host in [first, second] {
        host.freeze_brickd();
    }
    for host in [first, second] {
        host.kill_brickd();
    }
    first.start_brickd();
    apply_suggested_fix(first, "the registry has no quorum", "registry recover", &[]);
    apply_suggested_fix(first, " is waiting", "volume start", &[]);
    assert_serves(&cluster, "gfs01:/v01");
}

#[test]
fn suggested_fixes_for_a_two_peer_pool_and_a_full_disk_work() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let host = cluster.host("gfs01");
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02"], &[host.disk_of_set(0, 420)], 1);
    cluster.host("gfs03").start_brickd();
    apply_suggested_fix(
        host,
        "a two-peer pool cannot distinguish",
        "peer probe",
        &[("HOST", "gfs03")],
    );

    let mount = cluster.mount("client", SOURCE, "");
    fs::write(mount.join("file"), "kept").unwrap();
    let reserve = |number: u32| {
        let file = fs::File::create(mount.join(number.to_string()))?;
        let flags = rustix::fs::FallocateFlags::empty();
        std::io::Result::Ok(rustix::fs::fallocate(&file, flags, 0, 8 << 20)?)
    };
    assert!(
        (0..100).any(|number| reserve(number).is_err()),
        "the disk did not fill up"
    );
    let more = host.disk_of_set(1, 1_500);
    apply_suggested_fix(host, "the disk of", "volume", &[("HOST:/PATH...", &more)]);
    assert_serves(&cluster, SOURCE);
}

#[test]
fn suggested_fix_for_a_content_mismatch_outside_the_first_set_works() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let hosts = ["gfs01", "gfs02"].map(|name| cluster.host(name));
    let bricks = ["a", "b"].map(|set| hosts.map(|host| host.brick_spec(set)));
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02", "gfs03"], &bricks.concat(), 2);
    cluster.disable_checksums();
    let mount = cluster.mount("client", SOURCE, "");
    for number in 0..60 {
        fs::write(mount.join(format!("{number:02}")), "right").unwrap();
    }
    let [wrong, right] = hosts.map(|host| host.brick("b/.mortar-set-1"));
    let stored = fs::read_dir(&wrong).unwrap().next().unwrap().unwrap();
    let file = fs::File::options().write(true).open(stored.path()).unwrap();
    let written = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"wrong", 0).unwrap();
    file.set_modified(written).unwrap();
    hosts[0].mortar("volume heal v01 full").ok();
    wait_until(WITHIN, "both sets are scrubbed", || {
        let logs = hosts.map(|host| fs::read_to_string(host.log()).unwrap());
        logs.concat().matches("scrub finished").count() == 2
    });
    let listed = hosts[0].mortar("volume heal v01 info").ok();
    assert!(listed.contains("correct version from a brick"), "{listed}");
    let in_mount = mount.join(&stored.file_name().to_str().unwrap()[..2]);
    let reader = cluster.mount("gfs03", SOURCE, "");
    let refused = fs::read(reader.join(in_mount.file_name().unwrap())).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    assert_eq!(fs::read_to_string(stored.path()).unwrap(), "wrong");
    let saved = fs::read(right.join(stored.file_name())).unwrap();
    fs::write(in_mount, saved).unwrap();
    cluster.wait_healed(VOLUME);
    assert_eq!(fs::read_to_string(stored.path()).unwrap(), "right");
}

/// After each rejected command, runs the command that its error message suggests.
#[test]
fn suggested_fixes_for_rejected_brick_commands_work() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let hosts = ["gfs01", "gfs02"].map(|name| cluster.host(name));
    let set = |dir: &str| hosts.map(|host| host.brick_spec(dir)).join(" ");
    cluster.bootstrap_with_bricks(
        &["gfs01", "gfs02"],
        &hosts.map(|host| host.brick_spec("a")),
        2,
    );
    let mount = cluster.mount("client", SOURCE, "");
    fs::write(mount.join("file"), "kept").unwrap();
    mount.unmount();
    let mortar = |words: String| hosts[0].mortar(&words);
    let suggested = |words: String, command: &str| {
        let output = mortar(words).refused();
        let mut commands = quoted_commands(&output).into_iter();
        let found = commands.find(|it| it.starts_with(command));
        found.unwrap_or_else(|| panic!("'{command}' is not suggested: {output}"))
    };

    let shrink = format!("volume remove-brick v01 {} start", set("a"));
    let replace = suggested(shrink, "volume replace-brick");
    let [old, new] = ["a", "moved"].map(|dir| hosts[1].brick_spec(dir));
    mortar(format!("{replace} v01 {old} {new} commit force")).ok();
    cluster.wait_healed(VOLUME);

    mortar(format!("volume add-brick v01 {} force", set("b"))).ok();
    cluster.wait_in_sync(VOLUME);
    cluster.host("gfs03").start_brickd();
    mortar("peer probe gfs03".to_owned()).ok();
    let third = ["c", "d"]
        .map(|dir| cluster.host("gfs03").brick_spec(dir))
        .join(" ");
    mortar(format!("volume add-brick v01 replica 3 {third} force")).ok();
    cluster.wait_healed(VOLUME);

    let fewer = suggested(
        format!("volume add-brick v01 replica 2 {}", set("e")),
        "volume remove-brick",
    );
    mortar(fewer.replace("HOST:/PATH...", &third)).ok();

    mortar("volume stop v01".to_owned()).ok();
    let Err(refused) = cluster.host("client").try_mount(SOURCE, "") else {
        panic!("a stopped volume was mounted");
    };
    mortar(quoted_commands(&refused.combined_output()).remove(0)).ok();
    cluster.wait_healed(VOLUME);
    assert_serves(&cluster, SOURCE);
}
