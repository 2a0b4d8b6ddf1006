//! This host's server certificate. It exists only in memory, and a handshake renews it when it is due.

use std::sync::Arc;

use mortar_net::authority::{self, Day};
use mortar_net::tls::{self, ServerConfigs};
use mortar_net::{Fingerprint, Key, KeyError};

use super::{Authenticator, security_of};

/// The certificate is renewed whenever the wall clock enters another period of this many days.
const RENEWAL_DAYS: u64 = 30;

/// All that a certificate depends on.
#[derive(Clone, PartialEq)]
struct Subject {
    key: Fingerprint,
    signer: Option<Fingerprint>,
    names: Vec<String>,
    day: Day,
}

#[derive(Clone)]
pub(super) struct Issued(Subject, Arc<ServerConfigs>);

impl Authenticator {
    /// Returns the TLS configurations of this host, which has the given names, or `None` if it has no
    /// key. Without the key of a CA, the certificate is self-signed.
    pub fn server_configs(
        &self,
        names: Vec<String>,
        today: Day,
    ) -> Result<Option<Arc<ServerConfigs>>, KeyError> {
        let (key, signer, policy, issued) = {
            let state = self.lock();
            (
                state.key.clone(),
                state.signer.clone(),
                state.policy.clone(),
                state.certificate.clone(),
            )
        };
        let Some(key) = key.map_or_else(|| self.dir.host_key(), |it| Ok(Some(it)))? else {
            return Ok(None);
        };
        let day = Day(today.0 - today.0 % RENEWAL_DAYS);
        let subject = Subject {
            key: key.fingerprint(),
            signer: signer.as_ref().map(Key::fingerprint),
            names,
            day,
        };
        if let Some(Issued(_, configs)) = issued.filter(|it| it.0 == subject) {
            return Ok(Some(configs));
        }
        let authorities = security_of(&policy).map_or(&[][..], |it| &it.authorities);
        let chain = match signer.zip(
            authorities
                .iter()
                .position(|it| it.key.parse().ok() == subject.signer),
        ) {
            Some((signer, at)) => {
                authority::issue(&key, &subject.names, day, &signer, &authorities[..=at])?
            }
            None => key.self_signed()?,
        };
        let configs = Arc::new(tls::server(&key, chain)?);
        self.lock().certificate = Some(Issued(subject, Arc::clone(&configs)));
        Ok(Some(configs))
    }

    /// Returns the fingerprint of the key that this host presents in handshakes.
    pub fn presented_key(&self) -> Option<Fingerprint> {
        self.lock().certificate.as_ref().map(|it| it.0.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_renewed_when_the_clock_leaves_its_period() {
        let dir = tempfile::tempdir().unwrap();
        let host = Authenticator::open(dir.path()).unwrap();
        let on = |day| host.server_configs(Vec::new(), Day(day)).unwrap();
        assert!(on(0).is_none());
        host.key().unwrap();
        let issued = [30, 59, 60, 59].map(|day| on(day).unwrap());
        assert_eq!(
            [1, 2, 3].map(|at| Arc::ptr_eq(&issued[at - 1], &issued[at])),
            [true, false, false]
        );
    }
}
