//! Logs once that a server runs a release with which this client cannot work. The client keeps
//! trying that server, so that it notices the upgrade.

use std::collections::HashSet;

use mortar_sys::Mutex;

use super::ViewWatch;

/// Maximum number of refusals that are remembered. Further ones are not logged.
const REFUSALS_MAX: usize = 1_024;

/// The refusals that have been logged. Each names a server and its release.
#[derive(Debug, Default)]
pub(super) struct IncompatibleHosts(Mutex<HashSet<String>>);

impl IncompatibleHosts {
    /// Logs `refusal`, unless that has been done before.
    pub fn report(&self, refusal: &str) {
        if self.remember(refusal) {
            tracing::warn!("{refusal}");
        }
    }

    fn remember(&self, refusal: &str) -> bool {
        let mut logged = self.0.lock();
        logged.len() < REFUSALS_MAX && logged.insert(refusal.to_owned())
    }
}

impl ViewWatch {
    /// Logs `refusal`, the outcome of a failed version negotiation, once for each server.
    pub(crate) fn report_incompatible(&self, refusal: &str) {
        self.shared.incompatible.report(refusal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_is_logged_once() {
        let hosts = IncompatibleHosts::default();
        assert!(hosts.remember("upgrade gfs01"));
        assert!(!hosts.remember("upgrade gfs01"));
        assert!(hosts.remember("upgrade gfs02"));
    }
}
