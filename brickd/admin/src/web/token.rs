//! The token that the status page and the metrics of a secured pool require.

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use mortar_net::Secret;
use mortar_proto::registry::Security;

use brickd_registry::auth::Transport;

/// Returns the HTTP error response for a request to a secured pool that uses plaintext (403) or
/// lacks the web token (401). Returns `None` if the request may proceed.
pub fn refusal(security: &Security, transport: Transport, headers: &HeaderMap) -> Option<Response> {
    if !security.required {
        return None;
    }
    // A challenge would make a browser send the token in plaintext.
    if transport == Transport::Plaintext {
        return Some(
            (
                StatusCode::FORBIDDEN,
                "this pool requires TLS: use https:// on the same port\n",
            )
                .into_response(),
        );
    }
    let is_valid =
        presented(headers).is_some_and(|it| it.digest().to_string() == security.web_token);
    let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"Mortar\"")];
    let advice =
        "send the token from 'mortar pool web-token' as a bearer token or as the password\n";
    (!is_valid).then(|| (StatusCode::UNAUTHORIZED, challenge, advice).into_response())
}

fn presented(headers: &HeaderMap) -> Option<Secret> {
    let (scheme, value) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" => value.parse().ok(),
        "basic" => String::from_utf8_lossy(&BASE64_STANDARD.decode(value.trim()).ok()?)
            .split_once(':')?
            .1
            .parse()
            .ok(),
        _ => None,
    }
}
