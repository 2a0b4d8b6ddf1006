use mortar_proto::registry::change_security::What;
use mortar_proto::registry::{AddClient, ChangeSecurity, SetRights, Volume};

use super::super::security;
use super::*;
use crate::auth::policy_of;

fn run(view: &mut View, what: What) {
    security::change(view, &ChangeSecurity { what: Some(what) }).unwrap();
}

fn rights(list: &[(&str, Right)]) -> HashMap<String, i32> {
    HashMap::from_iter(list.iter().map(|it| (it.0.to_owned(), it.1.into())))
}

fn add(view: &mut View, token: &str) {
    let client = Some(Client {
        name: "c".to_owned(),
        token: token.to_owned(),
        rights: rights(&[("all", Right::ReadWrite)]),
        ..Client::default()
    });
    let key = "key".to_owned();
    run(view, What::AddClient(AddClient { key, client }));
}

fn set(view: &mut View, list: &[(&str, Right)]) {
    let (name, rights) = ("c".to_owned(), rights(list));
    run(view, What::SetRights(SetRights { name, rights }));
}

/// Returns a pool with one client, and a recovered copy of it.
fn fork() -> (View, View) {
    let mut view = View {
        generation: 1,
        volumes: HashMap::from([("v".to_owned(), Volume::default())]),
        security: Some(Security::default()),
        ..View::default()
    };
    add(&mut view, "first");
    run(&mut view, What::WebToken("old".to_owned()));
    set_peer_key(&mut view, 1, Some("peer"));
    let recovered = View {
        generation: 2,
        ..view.clone()
    };
    (view, recovered)
}

fn learn(view: &mut View, from: &View) -> Vec<String> {
    let policy = policy_of(from).unwrap();
    let done = merge(view, &policy);
    assert_eq!(merge(&mut view.clone(), &policy), [""; 0]);
    done
}

fn client(view: &View) -> &Client {
    &view.security.as_ref().unwrap().clients["key"]
}

#[test]
fn removal_counts_until_the_client_gets_a_new_token() {
    let (mut lost, mut recovered) = fork();
    let stale = lost.clone();
    run(&mut lost, What::RemoveClient("c".to_owned()));
    assert_eq!(learn(&mut recovered, &lost), ["removed client c"]);
    assert_eq!(learn(&mut recovered, &stale), [""; 0]);
    add(&mut recovered, "second");
    assert_eq!(learn(&mut recovered, &lost), [""; 0]);

    add(&mut lost, "third");
    assert_eq!(learn(&mut fork().1, &lost), [""; 0]);
}

#[test]
fn later_rights_only_reduce_and_yield_to_a_command_after_the_recovery() {
    for keeps_stamps in [true, false] {
        let (mut lost, mut recovered) = fork();
        set(&mut lost, &[("all", Right::ReadOnly)]);
        set(&mut lost, &[("all", Right::ReadOnly), ("v", Right::Admin)]);
        set(&mut lost, &[("all", Right::ReadOnly), ("v", Right::Admin)]);
        for view in [&mut lost, &mut recovered] {
            let stamps = &mut view.security.as_mut().unwrap().stamps;
            stamps.retain(|_, _| keeps_stamps);
        }
        assert_eq!(learn(&mut recovered, &lost).len(), 1);
        let expected = rights(&[("all", Right::ReadOnly), ("v", Right::ReadWrite)]);
        assert_eq!(client(&recovered).rights, expected);
        set(&mut recovered, &[("all", Right::ReadWrite)]);
        assert_eq!(learn(&mut recovered, &lost), [""; 0]);
    }
}

#[test]
fn older_copy_takes_nothing_away() {
    let (stale, mut recovered) = fork();
    set(&mut recovered, &[("all", Right::Admin)]);
    run(&mut recovered, What::WebToken("new".to_owned()));
    assert_eq!(learn(&mut recovered, &stale), [""; 0]);
}

#[test]
fn confinements_add_up() {
    let confined = |project: Option<u32>| Client {
        rights: rights(&[("v", Right::ReadWrite)]),
        projects: HashMap::from_iter(project.map(|it| ("v".to_owned(), it))),
        ..Client::default()
    };
    let [free, one, other] = [None, Some(1), Some(2)].map(confined);
    assert_eq!(reduce(&free, &one).as_ref(), Some(&one));
    assert_eq!(reduce(&one, &free), None);
    assert_eq!(reduce(&one, &other).unwrap().right_on("v"), Right::None);
}

#[test]
fn replaced_web_token_and_peer_key_stay_invalid() {
    let (mut lost, mut recovered) = fork();
    run(&mut lost, What::WebToken("new".to_owned()));
    set_peer_key(&mut lost, 1, Some("replacement"));
    assert_eq!(learn(&mut recovered, &lost).len(), 2);
    let security = recovered.security.as_ref().unwrap();
    assert!(security.web_token == "new" && !security.is_peer("peer"));
    set_peer_key(&mut recovered, 1, Some("peer"));
    assert_eq!(learn(&mut recovered, &lost), [""; 0]);
}

#[test]
fn key_is_retired_while_no_enrollment_token_exists() {
    let (mut lost, mut recovered) = fork();
    let mut mixed = lost.clone();
    run(&mut mixed, What::RemoveClient("c".to_owned()));
    assert_eq!(mixed.security.unwrap().used_tokens, ["first"]);
    run(&mut lost, What::RetireClient("c".to_owned()));
    learn(&mut recovered, &lost);
    for view in [lost, recovered] {
        assert_eq!(view.security.unwrap().used_tokens, ["first", "key"]);
    }
}
