//! Enrollment tokens: `mortar client token` on a peer, and `mortar enroll` on a client.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use mortar_net::{Dialer, KeyDir};
use mortar_proto::control::{ClientName, IssueTokenRequest};
use mortar_proto::registry::{SetRights, View};
use serde_json::json;

use crate::format::{format_hms, table};
use crate::grammar::{Enroll, Global, TokenCommand};
use crate::rights::{describe_rights, prepare_rights};
use crate::session::Session;
use crate::{Failure, Report, report_outcome};

const TOKEN_BYTES_MAX: u64 = 4096;

/// Runs a `mortar client token` subcommand. The JSON form of `create` is `{token}`.
pub async fn run(command: TokenCommand, session: &Session<'_>) -> Result<Report, Failure> {
    let mut service = session.security().await?;
    match command {
        TokenCommand::Create { expires, .. } if expires.as_secs() == 0 => Err(Failure(
            "client token create: failed: every token expires: give a time such as 24h".to_owned(),
        )),
        TokenCommand::Create {
            name,
            rights,
            uses,
            expires,
        } => {
            let token = Some(SetRights {
                name,
                rights: prepare_rights(&rights, session).await?,
            });
            match session
                .call(service.issue_token(IssueTokenRequest {
                    token,
                    valid_secs: expires.as_secs(),
                    uses,
                }))
                .await?
            {
                done if done.failed => report_outcome("client token create", done),
                done => Ok(Report::new(
                    done.message.clone(),
                    json!({ "token": done.message }),
                )),
            }
        }
        TokenCommand::Revoke { name } => report_outcome(
            "client token revoke",
            session
                .call(service.revoke_token(ClientName { name }))
                .await?,
        ),
        TokenCommand::List => Ok(list(&session.view().await?)),
    }
}

/// Returns the report that lists the pool's enrollment tokens. Its JSON form is `{tokens: [{name,
/// uses_left, expires, rights}]}`, with `expires` in seconds since 1970.
fn list(view: &View) -> Report {
    let now = mortar_sys::wall_clock()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let (mut rows, mut json) = (Vec::new(), Vec::new());
    for (name, token) in
        BTreeMap::from_iter(view.security.iter().flat_map(|it| &it.enrollment_tokens))
    {
        let (rights, words) = describe_rights(&token.template.clone().unwrap_or_default(), view);
        let left = token
            .expires_secs
            .checked_sub(now.as_secs())
            .map_or("expired".to_owned(), format_hms);
        rows.push([name.clone(), token.uses_left.to_string(), left, words]);
        json.push(json!({ "name": name, "uses_left": token.uses_left, "expires": token.expires_secs, "rights": rights }));
    }
    Report::new(
        table(["Name", "Uses left", "Time left", "Rights"], &rows),
        json!({ "tokens": json }),
    )
}

/// Reads an enrollment token from `file`, or from standard input for `-`. The token is not passed
/// as a command-line argument, because other users can see those.
pub fn read_token(file: &Path) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    let read = match file == Path::new("-") {
        true => std::io::stdin()
            .take(TOKEN_BYTES_MAX)
            .read_to_end(&mut bytes),
        false => std::fs::File::open(file)
            .and_then(|it| it.take(TOKEN_BYTES_MAX).read_to_end(&mut bytes)),
    };
    read.map_err(|why| {
        Failure(format!(
            "cannot read the token ({why}): give a file that holds it, or - for standard input"
        ))
    })?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Runs `mortar enroll`, which uses an enrollment token to set this host up as a client of a
/// secured pool.
pub async fn enroll(args: &Enroll, global: &Global) -> Result<Report, Failure> {
    let failed = |why: &dyn std::fmt::Display| Failure(format!("enroll: failed: {why}"));
    let token = read_token(&args.file)?.parse().map_err(|it| failed(&it))?;
    let dir = KeyDir::new(&global.key_dir);
    let path = dir.path().display();
    let Some(host) = &global.host else {
        if args.name.is_some() {
            return Err(failed(
                &"--name needs --host: a mount enrolls under the host name",
            ));
        }
        if dir.host_key().map_err(|it| failed(&it))?.is_some() {
            return Err(failed(&format!(
                "{path} has a key, which all copies of this host would share: add --host to enroll that key now, or empty the directory"
            )));
        }
        dir.set_enrollment_token(Some(token))
            .map_err(|it| failed(&it))?;
        return Ok(Report::message(format!(
            "enroll: success: the next mount registers this host. Programs that start with {path} from now on refuse plaintext"
        )));
    };
    let peer = mortar_admin_client::endpoint_of(host).map_err(|it| failed(&it))?;
    let enrolled = tokio::time::timeout(
        Duration::from_secs(global.timeout),
        Dialer::enroll(&dir, token, args.name.as_deref(), &peer),
    )
    .await;
    let name = enrolled
        .unwrap_or_else(|_| Err("no reply".into()))
        .map_err(|why| failed(&format!("{host}: {why}")))?;
    Ok(Report::message(format!(
        "enroll: success: this host is the client {name}"
    )))
}
