//! Repeats the revocations that a recovered, restored or rolled-back registry has missed.
//!
//! The evidence is another copy of the pool's policy, from a peer or a brick. That copy may be older
//! or newer, or have diverged. So a merge only ever takes access away, and each entry is judged alone:
//!
//! - A client was removed if the copy lists its token as used, and lacks its key.
//! - A peer's key was removed or replaced if the copy has retired it more often than this registry.
//! - Rights and the web token are compared by their [`Stamp`].

use std::collections::{BTreeSet, HashMap, HashSet};

use mortar_proto::registry::{Client, Policy, Right, Security, Stamp, View};
use mortar_proto::security::ALL_VOLUMES;

use super::security::{remove_client, retire_key, set_peer_key};

/// The name of the web token in `Security.stamps`. The other names are the keys of clients.
pub(super) const WEB_TOKEN: &str = "web-token";

/// Raises the version stamp of the security entry `name`, which the administrator has just set. The
/// stamps tell which of two copies of the settings has the later entry.
pub(super) fn stamp(security: &mut Security, name: &str, generation: u64) {
    let stamp = security.stamps.entry(name.to_owned()).or_default();
    // A merge can have brought a stamp from a longer ancestry.
    stamp.generation = stamp.generation.max(generation);
    stamp.version = stamp.version.max(security.version).saturating_add(1);
}

/// Applies the revocations of keys and rights in the security `policy` to the registry state
/// `view`. Returns a description of each revocation that `view` lacked. Idempotent.
pub fn merge(view: &mut View, policy: &Policy) -> Vec<String> {
    let (Some(ours), Some(theirs)) = (&mut view.security, &policy.security) else {
        return Vec::new();
    };
    if policy.pool != view.pool {
        return Vec::new();
    }
    let copy = OtherCopy {
        security: theirs,
        generation: policy.generation,
        is_longer: theirs.version > ours.version,
        our_generation: view.generation,
    };
    let mut done = merge_clients(ours, &copy);
    if theirs.required && !ours.required && copy.is_longer {
        ours.required = true;
        done.push("required TLS".to_owned());
    }
    let outdated = ours.enrollment_tokens.extract_if(|name, it| {
        copy.is_longer
            && copy.generation >= copy.our_generation
            && theirs.enrollment_tokens.get(name) != Some(it)
    });
    done.extend(outdated.map(|(name, _)| format!("revoked the enrollment token {name}")));
    let has_other_token = ![&ours.web_token, &theirs.web_token]
        .iter()
        .any(|it| it.is_empty())
        && ours.web_token != theirs.web_token;
    if has_other_token && copy.is_later(ours, WEB_TOKEN) {
        ours.web_token.clone_from(&theirs.web_token);
        copy.pass_stamp(ours, WEB_TOKEN);
        done.push("replaced the web token".to_owned());
    }
    for id in retired_peers(ours, theirs) {
        set_peer_key(view, id, None);
        let host = view.peers.get(&id).map_or("?", |it| &it.host);
        done.push(format!("revoked the key of peer {host}"));
    }
    if let Some(ours) = view.security.as_mut().filter(|_| !done.is_empty()) {
        ours.version = ours.version.saturating_add(1);
    }
    done.sort();
    done
}

struct OtherCopy<'a> {
    security: &'a Security,
    generation: u64,
    /// It has seen more changes than this registry.
    is_longer: bool,
    our_generation: u64,
}

impl OtherCopy<'_> {
    /// Returns whether this copy of the security settings has set the entry `name` later than the
    /// registry's settings, `ours`.
    fn is_later(&self, ours: &Security, name: &str) -> bool {
        let order = |it: &Stamp| (it.generation, it.version);
        match (ours.stamps.get(name), self.security.stamps.get(name)) {
            (Some(ours), Some(theirs)) => order(theirs) > order(ours),
            (None, Some(theirs)) if theirs.generation != self.our_generation => true,
            // An entry that an older release has set has no stamp.
            (ours, _) => self.is_longer && ours.is_none_or(|it| it.generation <= self.generation),
        }
    }

    fn pass_stamp(&self, ours: &mut Security, name: &str) {
        if let Some(stamp) = self.security.stamps.get(name) {
            ours.stamps.insert(name.to_owned(), *stamp);
        }
    }
}

fn merge_clients(ours: &mut Security, copy: &OtherCopy<'_>) -> Vec<String> {
    let used = HashSet::<&String>::from_iter(&copy.security.used_tokens);
    // Every peer must retire the tokens in the same order.
    let mut clients = Vec::from_iter(ours.clients.clone());
    clients.sort_by(|a, b| a.0.cmp(&b.0));
    let mut done = Vec::new();
    for (key, client) in clients {
        match copy.security.clients.get(&key) {
            None if used.contains(&client.token) => {
                remove_client(ours, &key);
                if used.contains(&key) {
                    retire_key(ours, &key);
                }
                done.push(format!("removed client {}", client.name));
            }
            Some(theirs) if copy.is_later(ours, &key) => {
                if let Some(reduced) = reduce(&client, theirs) {
                    copy.pass_stamp(ours, &key);
                    ours.clients.insert(key, reduced);
                    done.push(format!("reduced the rights of client {}", client.name));
                }
            }
            Some(_) | None => {}
        }
    }
    done
}

/// Returns the client record `ours`, reduced to the access that `theirs` grants too. Returns `None`
/// if that would take nothing away.
fn reduce(ours: &Client, theirs: &Client) -> Option<Client> {
    let default = ours.right_on(ALL_VOLUMES).min(theirs.right_on(ALL_VOLUMES));
    let (mut rights, mut projects, mut is_reduced) = (HashMap::new(), HashMap::new(), false);
    for volume in BTreeSet::from_iter(ours.rights.keys().chain(theirs.rights.keys())) {
        let common = ours.right_on(volume).min(theirs.right_on(volume));
        let own_project = ours.projects.get(volume);
        let (right, project) = match (own_project, theirs.projects.get(volume)) {
            (Some(one), Some(other)) if one != other => (Right::None, None),
            (one, other) => (common, one.or(other).filter(|_| common != Right::None)),
        };
        is_reduced |= right != ours.right_on(volume) || project != own_project;
        if right != Right::None || default != Right::None {
            rights.insert(volume.clone(), right.into());
            projects.extend(project.map(|it| (volume.clone(), *it)));
        }
    }
    is_reduced.then(|| Client {
        rights,
        projects,
        ..ours.clone()
    })
}

/// Returns the ids of the peers whose keys are revoked in the security settings `theirs`, but still
/// valid in `ours`. Compares how often each key was revoked, because a new `peer probe` can readmit
/// a key.
fn retired_peers(ours: &Security, theirs: &Security) -> BTreeSet<u64> {
    let retirements =
        |of: &Security, key| of.former_peer_keys.iter().filter(|it| *it == key).count();
    let keys = ours.peer_keys.iter();
    keys.filter(|(_, key)| {
        !theirs.is_peer(key) && retirements(theirs, *key) > retirements(ours, *key)
    })
    .map(|(id, _)| *id)
    .collect()
}

#[cfg(test)]
mod tests;
