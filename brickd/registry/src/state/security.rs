//! The commands that change the identities of a secured pool.

mod enrollment;

use std::collections::{BTreeMap, HashMap};

use mortar_net::authority::AUTHORITIES_MAX;
use mortar_proto::registry::change_security::What;
use mortar_proto::registry::{
    AddClient, BeginSecurity, ChangeSecurity, Client, PutPeer, QuotaState, Right, Security, View,
};
use mortar_proto::security::ALL_VOLUMES;

use super::PEERS_MAX;
use super::revocations::{self, WEB_TOKEN, stamp};

/// Maximum number of clients, and of used tokens that are remembered.
const CLIENTS_MAX: usize = 8192;
const NAME_BYTES_MAX: usize = 253;
const MALFORMED: &str = "malformed command: a field is missing";

/// The refusal of a command that needs a secured pool.
pub const NOT_SECURED: &str = "this pool is not secured: run 'mortar pool secure' first";

pub(super) fn change(view: &mut View, command: &ChangeSecurity) -> Result<(), String> {
    let what = command.what.as_ref().ok_or(MALFORMED)?;
    let mut security = match (&view.security, what) {
        (Some(security), _) => security.clone(),
        (None, What::Begin(command)) => begin(view, command)?,
        (None, _) => return Err(NOT_SECURED.to_owned()),
    };
    match what {
        // Of two concurrent commands, the first wins.
        What::Begin(_) => {}
        What::Require(_) => security.required = true,
        What::Rotate(command) => {
            if security
                .authorities
                .last()
                .is_some_and(|it| it.key != command.expect_key)
            {
                return Err("another command has just replaced the CA".to_owned());
            }
            push_bounded(
                &mut security.authorities,
                command.next.clone().ok_or(MALFORMED)?,
                AUTHORITIES_MAX,
            );
            security.enrollment_tokens.clear();
        }
        What::AddClient(command) => {
            add_client(view, &mut security, command)?;
            stamp(&mut security, &command.key, view.generation);
        }
        What::SetRights(command) => {
            let key = key_of(&security, &command.name)?;
            let client = security.clients.get_mut(&key).ok_or(MALFORMED)?;
            set_rights(view, client, &command.rights)?;
            stamp(&mut security, &key, view.generation);
        }
        What::RemoveClient(name) => {
            let key = key_of(&security, name)?;
            remove_client(&mut security, &key);
        }
        What::RetireClient(name) => {
            let key = key_of(&security, name)?;
            remove_client(&mut security, &key);
            retire_key(&mut security, &key);
        }
        What::IssueToken(command) => enrollment::issue(view, &mut security, command)?,
        What::RevokeToken(name) => enrollment::revoke(&mut security, name)?,
        What::Enroll(command) => enrollment::enroll(&mut security, command, view.generation)?,
        What::WebToken(digest) => {
            security.web_token.clone_from(digest);
            stamp(&mut security, WEB_TOKEN, view.generation);
        }
        What::Revoke(policy) => {
            revocations::merge(view, policy);
            return Ok(());
        }
    }
    security.version = security.version.saturating_add(1);
    view.security = Some(security);
    Ok(())
}

fn begin(view: &View, command: &BeginSecurity) -> Result<Security, String> {
    let keys = &command.peer_keys;
    if keys.len() != view.peers.len() || !keys.keys().all(|it| view.peers.contains_key(it)) {
        return Err("the peers have just changed: run the command again".to_owned());
    }
    Ok(Security {
        authorities: vec![command.authority.clone().ok_or(MALFORMED)?],
        peer_keys: keys.clone(),
        ..Security::default()
    })
}

/// Validates the name of a client or an enrollment token. The error message states the naming rule.
pub fn check_client_name(name: &str) -> Result<(), String> {
    let is_valid = |it: char| it.is_ascii_alphanumeric() || "._-".contains(it);
    match (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.starts_with('-')
        && name.chars().all(is_valid)
    {
        true => Ok(()),
        false => Err(format!(
            "a client's name must have 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-'"
        )),
    }
}

fn add_client(view: &View, security: &mut Security, command: &AddClient) -> Result<(), String> {
    let client = command.client.as_ref().ok_or(MALFORMED)?;
    let name = &client.name;
    check_client_name(name)?;
    let mut added = client.clone();
    set_rights(view, &mut added, &client.rights)?;
    if security.is_peer(&command.key) {
        return Err("the token is from a peer, which has every right already".to_owned());
    }
    if security.used_tokens.contains(&client.token) {
        return Err(
            "the token was used for a client that has been removed: run 'mortar token' on the \
             host again"
                .to_owned(),
        );
    }
    match security.clients.get(&command.key) {
        Some(old) if old.name != *name => Err(format!(
            "the token is from client {}: if this host is a clone of it, empty the clone's key directory \
             and run 'mortar token' again; otherwise use that name",
            old.name
        )),
        None if security.clients.values().any(|it| it.name == *name) => Err(format!(
            "client {name} exists with another key: remove it first, or choose another name"
        )),
        None if security.clients.len() >= CLIENTS_MAX => Err(format!(
            "the pool has reached the limit of {CLIENTS_MAX} clients"
        )),
        Some(_) | None => {
            let old = security.clients.insert(command.key.clone(), added);
            if let Some(old) = old.filter(|it| it.token != client.token) {
                retire_token(security, old.token);
            }
            Ok(())
        }
    }
}

fn check_rights(view: &View, rights: &HashMap<String, i32>) -> Result<(), String> {
    if rights.len() > 1 && rights.get(ALL_VOLUMES) == Some(&Right::Admin.into()) {
        return Err("all=admin includes every other right: give it alone".to_owned());
    }
    let missing = rights
        .keys()
        .filter(|it| *it != ALL_VOLUMES && !view.volumes.contains_key(*it));
    missing
        .min()
        .map_or(Ok(()), |name| Err(format!("Volume {name} does not exist")))
}

/// Replaces the rights of `client`. The key `VOLUME/PATH` confines it to the quota on `PATH`.
fn set_rights(
    view: &View,
    client: &mut Client,
    rights: &HashMap<String, i32>,
) -> Result<(), String> {
    (client.rights, client.projects) = Default::default();
    for (key, right) in BTreeMap::from_iter(rights) {
        let (volume, path) = key.split_at(key.find('/').unwrap_or(key.len()));
        if client.rights.insert(volume.to_owned(), *right).is_some() {
            return Err(format!(
                "{volume} is named twice: give each volume one right"
            ));
        }
        if path.is_empty() {
            continue;
        }
        if ![Right::ReadOnly, Right::ReadWrite]
            .map(i32::from)
            .contains(right)
        {
            return Err(format!(
                "{key} is a directory: give it read-only or read-write"
            ));
        }
        let quota = view
            .volumes
            .get(volume)
            .and_then(|it| match view.level >= super::command_levels::HOLDS {
                true => it.quotas_as_primary(),
                false => it.quotas.as_ref(),
            })
            .and_then(|it| it.at(path))
            .filter(|it| it.state() == QuotaState::QuotaActive);
        let missing = || {
            format!(
                "{path} has no active quota, which confinement needs: see 'mortar volume quota \
                 {volume} list'"
            )
        };
        client
            .projects
            .insert(volume.to_owned(), quota.ok_or_else(missing)?.id);
    }
    check_rights(view, &client.rights)
}

fn key_of(security: &Security, name: &str) -> Result<String, String> {
    let found = security.clients.iter().find(|it| it.1.name == name);
    found
        .map(|it| it.0.clone())
        .ok_or_else(|| format!("there is no client {name}: see 'mortar client list'"))
}

/// Removes the client that is registered with `key` from the `security` settings, if there is one.
pub(super) fn remove_client(security: &mut Security, key: &str) {
    if let Some(client) = security.clients.remove(key) {
        security.stamps.remove(key);
        // Every release must derive the same state from a log. Before the first enrollment token, that
        // state has no retired key.
        if !security.enrollment_tokens.is_empty() && client.token != key {
            retire_token(security, key.to_owned());
        }
        retire_token(security, client.token);
    }
}

/// Records in the `security` settings that `key` may no longer enroll as a client.
pub(super) fn retire_key(security: &mut Security, key: &str) {
    security.used_tokens.retain(|it| it != key);
    retire_token(security, key.to_owned());
}

fn retire_token(security: &mut Security, token: String) {
    push_bounded(&mut security.used_tokens, token, CLIENTS_MAX);
}

/// Fails if the pool is secured and `command` would leave the peer `id` without a registered key.
pub(super) fn check_peer(view: &View, id: u64, command: &PutPeer) -> Result<(), String> {
    match view
        .security
        .as_ref()
        .is_some_and(|it| command.key.is_empty() && !it.peer_keys.contains_key(&id))
    {
        true => Err("the pool has just been secured: probe again, with --token".to_owned()),
        false => Ok(()),
    }
}

/// Sets the key that the security settings in `view` register for the peer `id`, or removes that
/// peer's key.
pub(super) fn set_peer_key(view: &mut View, id: u64, key: Option<&str>) {
    let Some(security) = &mut view.security else {
        return;
    };
    // The entry would have no effect, and would outlast a detach.
    if let Some(key) = key {
        remove_client(security, key);
    }
    let old = match key {
        Some(key) => security.peer_keys.insert(id, key.to_owned()),
        None => security.peer_keys.remove(&id),
    };
    if let Some(old) = old.filter(|it| !security.is_peer(it)) {
        push_bounded(&mut security.former_peer_keys, old, PEERS_MAX);
    }
}

/// Removes the rights that clients and enrollment tokens have on the deleted volume `name`. A later
/// volume with the same name must not inherit them.
pub(super) fn forget_volume(view: &mut View, name: &str) {
    let Some(security) = &mut view.security else {
        return;
    };
    let templates = security
        .enrollment_tokens
        .values_mut()
        .flat_map(|it| &mut it.template);
    for client in security.clients.values_mut().chain(templates) {
        client.rights.remove(name);
        client.projects.remove(name);
    }
}

/// Revokes the access rights that enrollment tokens grant on quota directories that the volume
/// `name` no longer has.
pub(super) fn forget_quotas(view: &mut View, name: &str) {
    let quotas = view.volumes.get(name).and_then(|it| it.quotas.as_ref());
    let is_gone = |id: &u32| {
        quotas.is_none_or(|it| {
            !it.projects.contains_key(id)
                || it
                    .chain(*id)
                    .any(|it| it.state() == QuotaState::QuotaDeleting)
        })
    };
    let tokens = view
        .security
        .iter_mut()
        .flat_map(|it| it.enrollment_tokens.values_mut());
    for template in tokens
        .flat_map(|it| &mut it.template)
        .filter(|it| it.projects.get(name).is_some_and(is_gone))
    {
        template.projects.remove(name);
        template.rights.insert(name.to_owned(), Right::None.into());
    }
}

fn push_bounded<T>(list: &mut Vec<T>, item: T, max: usize) {
    list.push(item);
    list.drain(..list.len().saturating_sub(max));
}
