//! Recognizes another site that is too old. No round runs with it, and both sites show why.
//!
//! The messages between sites carry no level. But every supported peer sends the limits of its
//! volume in a description, and sets `resyncs_after_round` in a request for a round.

use mortar_proto::control::{GeoDescription, GeoOfferRequest};
use mortar_proto::registry::{GeoReport, GeoSession};

use crate::commands::Refusal;

const IS_TOO_OLD: &str =
    "runs a release older than 0.5.0: upgrade Mortar on all peers of that site";

/// Returns the reason why no round runs with the site `host`.
pub(super) fn refusal(host: &str) -> Refusal {
    Refusal(format!("{host} {IS_TOO_OLD}"))
}

/// Passes on the `description` that `host` has sent, unless that site is too old.
pub(super) fn check_description(
    host: &str,
    description: GeoDescription,
) -> Result<GeoDescription, Refusal> {
    match description.limits {
        Some(_) => Ok(description),
        None => Err(refusal(host)),
    }
}

/// Fails if the secondary `host`, which has sent `request`, is too old.
pub(super) fn check_request(host: &str, request: &GeoOfferRequest) -> Result<(), Refusal> {
    match request.resyncs_after_round {
        true => Ok(()),
        false => Err(refusal(host)),
    }
}

/// Returns the report of `session` for the other site. A primary that is too old gets no requests,
/// so only the failure in this report tells it why.
pub(super) fn report_for(session: &GeoSession) -> Option<GeoReport> {
    match session.link_failure.ends_with(IS_TOO_OLD) {
        true => Some(GeoReport {
            failure: session.link_failure.clone(),
            ..session.report()
        }),
        false => session.report.clone(),
    }
}
