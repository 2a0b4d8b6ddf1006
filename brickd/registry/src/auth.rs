//! Authentication: maps the key of each connection to a [`Principal`].
//!
//! The host enforces its own copy of the registry's security settings, the policy. The registry view
//! cannot serve: after a start or a join it replays old states, in which TLS was optional and removed
//! clients had rights.

mod certificate;
mod connections;
pub mod methods;
mod principal;

use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use mortar_net::{Dialer, Fingerprint, Key, KeyDir, KeyError, Trust};
use mortar_proto::registry::{Policy, Security, View};
use mortar_sys::{Mutex, MutexGuard};
use tokio::sync::watch;

pub use connections::{Registration, Transport};
pub use principal::{Principal, UNKNOWN_KEY};

/// The name of the policy in the key directory.
const POLICY_FILE: &str = "policy.json";

/// This host's keys and policy, and the connections that the policy has admitted.
pub struct Authenticator {
    dir: KeyDir,
    dialer: Dialer,
    state: Mutex<State>,
    /// Orders the writers of the key directory. No request waits for it.
    storing: Mutex<()>,
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    /// `None` if the pool is not secured.
    policy: Option<Arc<Policy>>,
    stored: Option<Arc<Policy>>,
    /// The host's key, while there is a policy.
    key: Option<Key>,
    /// The newest CA key that this host has.
    signer: Option<Key>,
    /// The caller that has redeemed this host's token. It is a peer until the policy changes.
    introducer: Option<Fingerprint>,
    certificate: Option<certificate::Issued>,
    connections: connections::Table,
}

impl Authenticator {
    /// Creates the authenticator from this host's keys and the pool's security policy, if
    /// `data_dir` has any.
    pub fn open(data_dir: &Path) -> Result<Arc<Self>, KeyError> {
        let this = Authenticator {
            dir: KeyDir::new(&data_dir.join(KeyDir::NAME)),
            dialer: Dialer::default(),
            state: Mutex::default(),
            storing: Mutex::default(),
            changed: watch::Sender::default(),
        };
        if let Some(PolicyFile(policy)) = this.dir.read(POLICY_FILE)? {
            this.enforce(Some(policy))?;
            this.load_signer();
        }
        Ok(Arc::new(this))
    }

    /// Returns this host's key directory.
    pub fn dir(&self) -> &KeyDir {
        &self.dir
    }

    /// Returns the dialer for connections to peers.
    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Returns the security policy that this host enforces, or `None` if the pool is not secured.
    pub fn policy(&self) -> Option<Arc<Policy>> {
        self.lock().policy.clone()
    }

    /// Returns the version of the security settings that are stored on disk, and so would be
    /// enforced after a restart. Returns 0 if none are stored.
    pub fn stored_version(&self) -> u64 {
        security_of(&self.lock().stored).map_or(0, |it| it.version)
    }

    /// Returns a receiver that is notified of each change of the security policy, after the
    /// affected connections were closed.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns this host's key, and generates it if there is none.
    pub fn key(&self) -> Result<Key, KeyError> {
        let loaded = self.lock().key.clone();
        loaded.map_or_else(|| self.dir.ensure_host_key(), Ok)
    }

    /// Returns the private key of the pool's current CA, if this host has it.
    pub fn authority_key(&self) -> Option<Key> {
        let state = self.lock();
        let current = security_of(&state.policy)?.authorities.last()?;
        state
            .signer
            .clone()
            .filter(|it| it.fingerprint().to_string() == current.key)
    }

    /// Returns the identity, such as peer or client, that `key` has under the current security
    /// policy. `key` is `None` for a caller that presented no key.
    pub fn principal(&self, key: Option<Fingerprint>) -> Principal {
        self.lock().principal(key)
    }

    /// Allows the peer with `key` to invite this host into its pool. That peer has presented this
    /// host's one-time token for `peer probe`.
    pub fn set_introducer(&self, key: Fingerprint) {
        self.lock().introducer = Some(key);
    }

    /// Starts to enforce the security settings in the registry state that `current` returns, unless
    /// they are older than the settings that this host already enforces.
    pub fn observe(&self, current: impl Fn() -> Arc<View>) -> Result<(), KeyError> {
        if current().security.is_none() {
            return Ok(());
        }
        let key = self.key();
        // Read under the lock, so that the view of a former membership cannot follow `replace`.
        let (state, view) = (self.lock(), current());
        match supersedes(&view, state.policy.as_deref()) {
            true => self.install(state, policy_of(&view), Some(key)),
            false => Ok(()),
        }
    }

    /// Enforces and stores `policy` as this host's security policy. Used when this host joins,
    /// leaves or re-creates a pool.
    pub fn replace(&self, policy: Option<Policy>) -> Result<(), KeyError> {
        self.enforce(policy).and_then(|()| self.store())
    }

    fn enforce(&self, policy: Option<Policy>) -> Result<(), KeyError> {
        let key = policy.as_ref().map(|_| self.key());
        self.install(self.lock(), policy, key)
    }

    /// Makes `policy` and this host's `key` the ones in force, and closes the connections whose
    /// callers lose rights by that. If `key` is unusable, the error is returned, but callers are
    /// still checked against `policy`.
    fn install(
        &self,
        mut state: MutexGuard<'_, State>,
        policy: Option<Policy>,
        key: Option<Result<Key, KeyError>>,
    ) -> Result<(), KeyError> {
        let key = key.transpose();
        state.key = key.as_ref().ok().cloned().flatten();
        (state.policy, state.introducer) = (policy.map(Arc::new), None);
        let mut secured = key.map(drop);
        match state.key.clone().zip(security_of(&state.policy)) {
            Some((key, security)) => secured = self.dialer.secure(key, Trust::in_pool(security)),
            None => self.dialer.reset(),
        }
        let demoted = state.take_demoted();
        drop(state);
        demoted.into_iter().for_each(|close| close());
        self.changed.send_replace(());
        secured
    }

    /// Writes the current security policy and CA certificate to the key directory. If this host has
    /// left its pool, deletes them and the CA keys instead.
    pub fn store(&self) -> Result<(), KeyError> {
        let _storing = self.storing.lock();
        self.load_signer();
        let (policy, stored) = (self.policy(), self.lock().stored.clone());
        if let Some(security) = security_of(&policy) {
            let json = serde_json::to_string(&policy.as_deref());
            self.dir.write(
                POLICY_FILE,
                &json.map_err(|it| KeyError::File(POLICY_FILE.into(), it.into()))?,
            )?;
            self.dir.set_authority(
                security
                    .authorities
                    .last()
                    .map(|it| it.certificate.as_str()),
            )?;
        } else if let Some(former) = security_of(&stored) {
            let mut keys = former.authorities.iter().flat_map(|it| it.key.parse());
            keys.try_for_each(|it| self.dir.remove_authority_key(it))?;
            self.dir.set_authority(None)?;
            self.dir.remove(POLICY_FILE)?;
        }
        self.lock().stored = policy;
        Ok(())
    }

    /// Loads the private key of the pool's newest CA for which this host has one, to sign its
    /// certificate. Skips an unreadable key, which is then fetched from another peer.
    fn load_signer(&self) {
        let policy = self.policy();
        let authorities = security_of(&policy)
            .into_iter()
            .flat_map(|it| &it.authorities);
        let signer = authorities
            .rev()
            .find_map(|it| self.dir.authority_key(it.key.parse().ok()?).ok()?);
        self.lock().signer = signer;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn principal(&self, key: Option<Fingerprint>) -> Principal {
        match key.is_some() && key == self.introducer {
            true => Principal::Peer,
            false => Principal::of(key, security_of(&self.policy)),
        }
    }
}

/// Returns the security policy in the registry state `view`, or `None` if the pool is not secured.
pub fn policy_of(view: &View) -> Option<Policy> {
    Some(Policy {
        pool: view.pool,
        generation: view.generation,
        index: view.index,
        security: Some(view.security.clone()?),
    })
}

/// Returns the pool's security settings, such as its peer and client keys, from `policy`, if there
/// are any.
pub fn security_of(policy: &Option<Arc<Policy>>) -> Option<&Security> {
    policy.as_ref()?.security.as_ref()
}

/// Returns whether the security settings in the registry state `view` must replace `policy`, the
/// copy that this host enforces. That includes differing settings of an equal registry version,
/// because the policy that a peer receives on joining omits the clients.
fn supersedes(view: &View, policy: Option<&Policy>) -> bool {
    view.security.is_some()
        && policy.is_none_or(|old| {
            let is_later = (view.generation, view.index) >= (old.generation, old.index);
            old.pool != view.pool || is_later && old.security != view.security
        })
}

struct PolicyFile(Policy);

impl FromStr for PolicyFile {
    type Err = ();

    fn from_str(json: &str) -> Result<Self, ()> {
        let policy = serde_json::from_str::<Policy>(json).ok();
        policy
            .filter(|it| it.security.is_some())
            .map(PolicyFile)
            .ok_or(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_of_the_log_after_a_restart_does_not_weaken_the_policy() {
        let view = |index, required: Option<bool>| {
            let security = required.map(|required| Security {
                required,
                ..Security::default()
            });
            Arc::new(View {
                pool: 1,
                index,
                security,
                ..View::default()
            })
        };
        let log = [view(1, None), view(2, Some(false)), view(3, Some(true))];
        let dir = tempfile::tempdir().unwrap();
        for expected in [[true, true, false], [false; 3]] {
            let host = Authenticator::open(dir.path()).unwrap();
            let is_open = log.each_ref().map(|view| {
                host.observe(|| Arc::clone(view))
                    .and_then(|()| host.store())
                    .unwrap();
                host.principal(None) == Principal::Unchecked
            });
            assert_eq!(is_open, expected);
        }
    }
}
