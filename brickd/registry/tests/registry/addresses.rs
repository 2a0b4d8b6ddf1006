//! Probes of members whose name or address has changed.

use std::net::Ipv4Addr;
use std::sync::Arc;

use brickd_registry::ProbeOutcome;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Command, PutPeer};

use super::{Host, kill_all, pool, slow, wait, wait_for_convergence};

/// Peer host names are case-insensitive, as in DNS.
// Needs the sandbox's /etc/hosts: a minimal root cannot resolve localhost.
#[test_macros::needs_root]
#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_host_is_matched_by_name_ignoring_case() {
    let first = Host::new(slow()).await;
    let second = Host::new(slow()).await;
    let probe = |name| first.registry.invite(name, second.port(), None);
    let joined = probe("localhost").await.unwrap();
    assert!(matches!(joined, ProbeOutcome::Joined(_)), "{joined}");
    let again = probe("LocalHost").await.unwrap();
    assert!(
        matches!(again, ProbeOutcome::AlreadyMember { .. }),
        "{again}"
    );
    let old = second.registry.local();
    let known = first.registry.view().peers[&old.id].clone();
    assert_eq!(
        (known.host.as_str(), known.other_names.len()),
        ("localhost", 0)
    );

    // Both peers vote, so the survivor has quorum only after a recovery.
    wait("both to vote", || async {
        (first.voters().await == 2).then_some(())
    })
    .await;
    let (dir, address, timing) = second.kill().await;
    drop(dir);
    let fresh = Arc::new(tempfile::tempdir().unwrap());
    let second = Host::restart((fresh, address, timing)).await;
    first.registry.recover(true, Vec::new()).await.unwrap();
    let probed = first
        .registry
        .invite("LOCALHOST", second.port(), None)
        .await;
    let probed = probed.unwrap();
    assert!(matches!(probed, ProbeOutcome::Reinstalled(..)), "{probed}");
    let hosts = vec![first, second];
    wait_for_convergence(&hosts).await;
    let view = hosts[0].registry.view();
    assert_eq!(view.peers.len(), 2, "one host is one peer");
    assert!(!view.peers.contains_key(&old.id));
    assert_eq!(view.peers[&hosts[1].id()].host, "localhost");
    kill_all(hosts).await;
}

/// A member whose address has changed is found again by probing the new address.
#[tokio::test(flavor = "multi_thread")]
async fn probing_a_moved_member_updates_its_address() {
    const MOVED: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);
    let mut hosts = pool(3, slow()).await;
    let id = hosts[1].id();
    let (dir, address, timing) = hosts.remove(1).kill().await;
    let moved = Host::restart((dir, (MOVED, address.port()).into(), timing)).await;
    let probed = wait("a quorum of the two remaining peers", || async {
        let probed = hosts[0]
            .registry
            .invite("127.0.0.3", address.port(), None)
            .await;
        probed.ok()
    })
    .await;
    assert!(
        matches!(probed, ProbeOutcome::AlreadyMember { .. }),
        "{probed}"
    );
    let known = hosts[0].registry.view().peers[&id].clone();
    assert_eq!(known.host, "127.0.0.3");
    assert_eq!(known.other_names, ["127.0.0.1"]);
    hosts.push(moved);
    wait_for_convergence(&hosts).await;
    assert_eq!(hosts[2].registry.view(), hosts[0].registry.view());
    kill_all(hosts).await;
}

/// If a live peer's alias resolves to another host, that host does not replace the peer.
#[tokio::test(flavor = "multi_thread")]
async fn a_reassigned_alias_does_not_replace_a_live_peer() {
    const ALIAS: &str = "127.0.0.2";
    let mut hosts = pool(3, slow()).await;
    let mut known = hosts[1].registry.local();
    known.other_names = vec![ALIAS.to_owned()];
    let put = PutPeer {
        key: String::new(),
        peer: Some(known.clone()),
        replaces: 0,
    };
    let put = Command {
        what: Some(What::PutPeer(put)),
    };
    let outcome = hosts[0].registry.propose(put).await.unwrap();
    assert_eq!(outcome.refusal, "");
    let stranger = Host::at(
        (Ipv4Addr::from([127, 0, 0, 2]), hosts[1].port()).into(),
        slow(),
    );
    let stranger = stranger.await;
    let before = (stranger.id(), hosts[0].registry.view());

    let probe = || hosts[0].registry.invite(ALIAS, stranger.port(), None);
    let error = probe().await.unwrap_err().to_string();
    assert!(
        error
            .contains("a registered name of the peer 127.0.0.1, which still responds at 127.0.0.1"),
        "{error}"
    );
    assert_eq!(hosts[0].registry.barrier().await.unwrap(), before.1);
    assert_eq!(hosts[1].id(), known.id);
    assert!(stranger.registry.view().peers.is_empty());

    // Being unreachable does not prove that the peer is gone.
    let silent = hosts.remove(1).kill().await;
    let error = wait("a quorum of the two remaining peers", || async {
        let probed = hosts[0].registry.invite(ALIAS, stranger.port(), None).await;
        let error = probed.unwrap_err().to_string();
        (!error.contains("quorum is not met")).then_some(error)
    })
    .await;
    assert!(
        error.contains(
            "the old peer may still be alive. If it has lost its data directory, probe 127.0.0.1"
        ),
        "{error}"
    );
    assert_eq!(stranger.id(), before.0, "the other host's id is unchanged");
    hosts.push(Host::restart(silent).await);
    wait_for_convergence(&hosts).await;
    assert_eq!(hosts[2].id(), known.id);
    kill_all(hosts).await;
    stranger.kill().await;
}
