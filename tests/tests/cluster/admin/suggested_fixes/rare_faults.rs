//! Runs the fixes that `volume status`, `peer probe` and rejected commands suggest after rare
//! faults.

use std::fs;

use tests::cluster::{CLI_TIMEOUT, Cluster, Host, VOLUME, run, wait_until};

use super::{SOURCE, WITHIN, assert_serves, quoted_commands, with_a_file};

/// Waits until a line of `volume status` contains the given text, and returns that line.
#[track_caller]
fn wait_for_status_line(host: &Host, words: &str) -> String {
    let mut found = None;
    wait_until(WITHIN, &format!("volume status contains '{words}'"), || {
        let output = host.mortar("volume status v01").combined_output();
        found = output
            .lines()
            .find(|it| it.contains(words))
            .map(str::to_owned);
        found.is_some()
    });
    found.unwrap()
}

/// Runs the first `mortar` command quoted in `text`.
#[track_caller]
fn run_suggested_command(host: &Host, text: &str) {
    let named = quoted_commands(text);
    let first = named
        .first()
        .unwrap_or_else(|| panic!("no suggested command in: {text}"));
    host.mortar(first).ok();
}

/// Retries `peer probe` until it succeeds, because a peer that has just started may not respond
/// yet. Returns the output.
#[track_caller]
fn probe(from: &Host, host: &str) -> String {
    let mut output = String::new();
    wait_until(WITHIN, &format!("{host} joins the pool"), || {
        let ran = from.mortar(&format!("peer probe {host}"));
        output = ran.combined_output();
        ran.status.success()
    });
    output
}

fn default_brick_spec(host: &Host) -> String {
    host.brick_spec("glusterfs/distributed")
}

#[test]
fn suggested_fixes_for_a_stopped_or_wrong_brick_work() {
    let cluster = with_a_file(Cluster::three_peers());
    let (admin, host) = (cluster.host("gfs03"), cluster.backup(VOLUME));
    let (brick, spec) = (cluster.brick(&host.name), default_brick_spec(host));

    admin.mortar(&format!("brick stop {spec}")).ok();
    admin.mortar("volume heal v01 disable").ok();
    assert_serves(&cluster, SOURCE);
    run_suggested_command(admin, &wait_for_status_line(admin, "stopped; "));
    run_suggested_command(admin, &wait_for_status_line(admin, "self-heal is disabled"));
    cluster.wait_healed(VOLUME);

    let refill = format!("volume reset-brick v01 {spec} {spec} commit force");
    let itself = format!("volume replace-brick v01 {spec} {spec} commit force");
    run_suggested_command(admin, &admin.mortar(&itself).refused());
    admin.mortar(&refill).ok();
    cluster.wait_healed(VOLUME);

    // Simulates the other replica's disk being mounted at this brick's path.
    host.stop_brickd();
    let partner = cluster.primary(VOLUME);
    partner.freeze_brickd();
    let (from, to) = (cluster.brick(&partner.name), brick.display());
    let script = format!("rm -r {to}; cp -a {} {to}", from.display());
    run(host.script(&host.dir, &script), CLI_TIMEOUT).ok();
    partner.thaw_brickd();
    host.start_brickd();
    let reset = quoted_commands(&wait_for_status_line(admin, "a copy of another brick")).remove(0);
    admin.mortar(&format!("{reset} v01 {spec} start")).ok();
    admin.mortar(&refill).ok();
    cluster.assert_healed_and_equal();
    assert_serves(&cluster, SOURCE);
}

#[test]
fn abandoning_a_replica_set_can_be_cancelled_before_the_commit() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let hosts = ["gfs01", "gfs02", "gfs03"].map(|name| cluster.host(name));
    cluster.bootstrap_with_bricks(&["gfs01", "gfs02"], &[default_brick_spec(hosts[0])], 1);
    hosts[2].start_brickd();
    let add = format!(
        "volume add-brick v01 {} force",
        default_brick_spec(hosts[2])
    );
    run_suggested_command(hosts[0], &hosts[0].mortar(&add).refused());
    hosts[0].mortar(&add).ok();
    let cluster_serves = || {
        cluster.wait_in_sync(VOLUME);
        let mount = cluster.mount("client", SOURCE, "");
        (0..20).for_each(|name| fs::write(mount.join(name.to_string()), "").unwrap());
        mount.unmount();
    };
    cluster_serves();

    hosts[2].kill_brickd();
    let mut output = String::new();
    wait_until(WITHIN, "reset-brick treats the brick as lost", || {
        let reset = format!(
            "volume reset-brick v01 {} start",
            default_brick_spec(hosts[2])
        );
        output = hosts[0].mortar(&reset).combined_output();
        output.contains("to cancel, run")
    });
    hosts[2].start_brickd();
    run_suggested_command(hosts[0], &output);
    cluster_serves();
}

#[test]
fn volume_stopped_in_the_recovered_pool_is_restarted_after_a_probe() {
    let cluster = with_a_file(Cluster::two_hosts());
    let [first, second] = ["gfs01", "gfs02"].map(|name| cluster.host(name));
    second.stop_brickd();
    let mut refused = String::new();
    wait_until(WITHIN, "the error suggests registry recover", || {
        refused = first
            .mortar("volume set v01 network.ping-timeout 6")
            .refused();
        refused.contains("to continue without them")
    });
    run_suggested_command(first, &refused);
    first.mortar("volume stop v01").ok();
    second.start_brickd();
    let output = probe(first, "gfs02");
    assert!(output.contains("was running on gfs02"), "{output}");
    run_suggested_command(first, &output);
    cluster.wait_healed(VOLUME);
    assert_serves(&cluster, SOURCE);
}

#[test]
fn brick_resumes_when_the_recovered_registry_lacks_its_partner() {
    let cluster = with_a_file(Cluster::three_peers());
    let [kept, lost, witness] = ["gfs01", "gfs02", "gfs03"].map(|name| cluster.host(name));
    witness.kill_brickd();
    let replace = format!(
        "volume replace-brick v01 {} {} commit force",
        default_brick_spec(lost),
        lost.brick_spec("new")
    );
    wait_until(WITHIN, "the registry has a leader", || {
        kept.mortar("volume set v01 network.ping-timeout 5")
            .status
            .success()
    });
    kept.mortar(&replace).ok();
    cluster.wait_healed(VOLUME);
    [kept, lost].into_iter().for_each(Host::freeze_brickd);
    [kept, lost].into_iter().for_each(Host::kill_brickd);

    witness.start_brickd();
    witness.mortar("registry recover --force").ok();
    kept.start_brickd();
    probe(witness, "gfs01");
    run_suggested_command(
        witness,
        &wait_for_status_line(witness, "the registry does not know"),
    );
    assert_serves(&cluster, "gfs01:/v01");
}

#[test]
fn a_brick_starts_when_its_unreadable_definition_is_removed() {
    let cluster = Cluster::new(&["gfs01", "client"]);
    let host = cluster.host("gfs01");
    cluster.bootstrap_with_bricks(&["gfs01"], &[default_brick_spec(host)], 1);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    fs::write(mount.join("file"), "kept").unwrap();
    mount.unmount();
    let backup = host.dir.join("pool.json");
    host.mortar(&format!("registry backup {}", backup.display()))
        .ok();
    host.stop_brickd();
    fs::remove_dir_all(host.data_dir()).unwrap();
    let definition = cluster.brick("gfs01").join(".mortar/definition.json");
    fs::write(&definition, "{").unwrap();
    host.start_brickd();
    host.mortar(&format!("registry restore {}", backup.display()))
        .ok();

    let output = wait_for_status_line(host, "the brick's .mortar/definition.json cannot be read");
    run_suggested_command(host, &output);
    fs::remove_file(definition).unwrap();
    quoted_commands(&output)[1..]
        .iter()
        .for_each(|it| drop(host.mortar(it).ok()));
    cluster.wait_in_sync(VOLUME);
    assert_serves(&cluster, "gfs01:/v01");
}

#[test]
fn two_recovered_pools_that_have_both_grown_are_joined() {
    let names = ["gfs01", "gfs02", "gfs03", "gfs04", "client"];
    let cluster = Cluster::new(&names);
    cluster.bootstrap(&names[..2], 2);
    let cluster = with_a_file(cluster);
    let [first, second, ..] = names.map(|name| cluster.host(name));
    first.drop_between(second);
    for (host, new) in [(first, "gfs03"), (second, "gfs04")] {
        wait_until(
            WITHIN,
            "registry recover succeeds after the quorum loss",
            || host.mortar("registry recover --force").status.success(),
        );
        cluster.host(new).start_brickd();
        probe(host, new);
    }
    [first, second]
        .into_iter()
        .for_each(Host::clear_packet_filters);
    let mut refused = String::new();
    wait_until(WITHIN, "peer probe suggests a fix", || {
        refused = first.mortar("peer probe gfs02").refused();
        refused.contains("was recovered separately on")
    });
    run_suggested_command(second, &refused.replace("HOST", "gfs04"));
    probe(first, "gfs02");
    cluster.wait_healed(VOLUME);
    assert_serves(&cluster, SOURCE);
}

#[test]
fn a_pool_of_an_older_generation_joins_the_newer_one() {
    let names = ["gfs01", "gfs02", "gfs03", "gfs04", "client"];
    let cluster = Cluster::new(&names);
    cluster.bootstrap(&names[..2], 2);
    let cluster = with_a_file(cluster);
    let [older, newer, third, fourth, _] = names.map(|name| cluster.host(name));
    older.drop_between(newer);
    let recover_and_grow = |host: &Host, new: &Host| {
        wait_until(
            WITHIN,
            "registry recover succeeds after the quorum loss",
            || host.mortar("registry recover --force").status.success(),
        );
        new.start_brickd();
        probe(host, &new.name);
    };
    recover_and_grow(older, third);
    recover_and_grow(newer, fourth);
    fourth.kill_brickd();
    recover_and_grow(newer, fourth);
    [older, newer]
        .into_iter()
        .for_each(Host::clear_packet_filters);
    wait_until(WITHIN, "peer probe suggests a fix", || {
        let refused = older.mortar("peer probe gfs02").refused();
        quoted_commands(&refused) == ["peer probe"]
    });
    for host in ["gfs01", "gfs03"] {
        probe(newer, host);
    }
    cluster.wait_healed(VOLUME);
    assert_serves(&cluster, SOURCE);
}
