//! The commands that issue, revoke and redeem enrollment tokens.

use mortar_proto::registry::{Client, EnrollClient, IssueToken, Security, View};

use super::{CLIENTS_MAX, MALFORMED, check_client_name, key_of, set_rights, stamp};

/// Maximum number of enrollment tokens.
const TOKENS_MAX: usize = 256;
const VOID: &str = "the enrollment token has expired or was revoked: get a new one with \
    'mortar client token create' on a peer";

pub(super) fn issue(
    view: &View,
    security: &mut Security,
    command: &IssueToken,
) -> Result<(), String> {
    let mut token = command.token.clone().ok_or(MALFORMED)?;
    let template = token.template.as_mut().ok_or(MALFORMED)?;
    let (name, rights) = (template.name.clone(), template.rights.clone());
    check_client_name(&name).map_err(|it| it.replace("client", "token"))?;
    set_rights(view, template, &rights)?;
    if security
        .authorities
        .last()
        .is_none_or(|it| it.key != command.authority)
    {
        return Err("the CA has just been replaced: run the command again".to_owned());
    }
    let tokens = &mut security.enrollment_tokens;
    tokens.retain(|_, it| it.expires_secs > command.now_secs && it.uses_left > 0);
    if tokens.len() >= TOKENS_MAX {
        return Err(format!(
            "the pool has reached the limit of {TOKENS_MAX} enrollment tokens: revoke one"
        ));
    }
    match tokens.insert(name.clone(), token) {
        None => Ok(()),
        Some(_) => Err(format!(
            "the token {name} exists: revoke it first, or choose another name"
        )),
    }
}

pub(super) fn revoke(security: &mut Security, name: &str) -> Result<(), String> {
    let unknown = || format!("there is no token {name}: see 'mortar client token list'");
    security
        .enrollment_tokens
        .remove(name)
        .map(drop)
        .ok_or_else(unknown)
}

/// Adds the client in `command` to the pool, and counts one use of its enrollment token. If the
/// token has expired, removes the token, which makes the expiry final, and succeeds without adding
/// the client.
pub(super) fn enroll(
    security: &mut Security,
    command: &EnrollClient,
    generation: u64,
) -> Result<(), String> {
    let EnrollClient { key, name, .. } = command;
    if security.clients.contains_key(key) {
        return Ok(());
    }
    if security.is_peer(key) {
        return Err("this host is a peer, which has every right already".to_owned());
    }
    let tokens = security.enrollment_tokens.values();
    let (template, mut token) = tokens
        .filter_map(|it| Some((it.template.clone()?, it.clone())))
        .find(|it| it.0.token == command.token)
        .ok_or(VOID)?;
    if token.expires_secs <= command.now_secs {
        return revoke(security, &template.name);
    }
    if security.used_tokens.contains(key) || security.former_peer_keys.contains(key) {
        return Err("this host's key was removed from the pool: to admit it again, run 'mortar token' here, and 'mortar client add' on a peer".to_owned());
    }
    token.uses_left = token.uses_left.checked_sub(1).ok_or("the enrollment token is used up: get a new one with 'mortar client token create' on a peer")?;
    if security.clients.len() >= CLIENTS_MAX {
        return Err(format!(
            "the pool has reached the limit of {CLIENTS_MAX} clients"
        ));
    }
    let mut names = [
        name.clone(),
        format!("{name}-{key:.8}"),
        format!("{name}-{key}"),
    ]
    .into_iter();
    let name = names
        .find(|it| key_of(security, it).is_err())
        .ok_or(MALFORMED)?;
    check_client_name(&name)?;
    security
        .enrollment_tokens
        .insert(template.name.clone(), token);
    // A removal retires `token`, which must not affect the other hosts.
    security.clients.insert(
        key.clone(),
        Client {
            name,
            token: key.clone(),
            ..template
        },
    );
    stamp(security, key, generation);
    Ok(())
}
