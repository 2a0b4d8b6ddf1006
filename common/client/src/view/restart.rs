//! Passes the registry view to a successor of this process. The pool may be unreachable by then, and
//! the hosts of the command line may have been replaced.

use std::mem::ManuallyDrop;

use mortar_net::Dialer;
use mortar_proto::mount;
use mortar_proto::registry::View;

use super::{AddressOverride, Host, State, ViewWatch, advertised};
use crate::records::Store;

/// Why a mount that has used TLS cannot continue without it.
pub const KEYS_MISSING: &str =
    "the mount uses TLS, but its key directory has lost the keys: restore them";

impl ViewWatch {
    /// Starts to watch the cluster configuration for the volume `name`, as [`ViewWatch::start`]
    /// does. Begins with the configuration that the previous client process has left in `store`, if
    /// any, and saves later ones there.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created, or if the previous process has used
    /// TLS and `dialer` does not.
    pub fn start_kept(
        name: &str,
        bootstrap: Vec<Host>,
        dialer: Dialer,
        store: Store,
    ) -> std::io::Result<ViewWatch> {
        let kept = store.inherit::<mount::View>().next().map(ManuallyDrop::new);
        if dialer.is_plaintext()
            && kept
                .iter()
                .flat_map(|it| &it.view)
                .any(|it| it.security.is_some())
        {
            return Err(std::io::Error::other(KEYS_MISSING));
        }
        ViewWatch::start_with(name, bootstrap, dialer, |shared| {
            let mut state = shared.lock();
            let Some(mut kept) = kept else {
                state.record = Some(ManuallyDrop::new(store.empty()));
                return;
            };
            let view = View {
                security: None,
                ..kept.view.clone().unwrap_or_default()
            };
            for (peer, address) in view
                .peers
                .values()
                .filter_map(|it| Some((it, kept.overrides.get(&it.id)?)))
            {
                let actual = Host {
                    name: address.host.clone(),
                    port: address.port as u16,
                };
                state.overrides.insert(
                    peer.id,
                    AddressOverride {
                        advertised: advertised(peer),
                        actual,
                    },
                );
            }
            (state.pool, state.newest, state.record) = (
                view.pool,
                (view.generation, view.index),
                Some(ManuallyDrop::new(kept.take_record())),
            );
            shared.publish(state, view);
        })
    }
}

impl State {
    pub(super) fn save(&mut self, shared: &super::Shared) {
        let (Some(record), Some(view)) = (&mut self.record, &self.view) else {
            return;
        };
        // Only its presence is kept, and shows that this client uses TLS.
        let security = (!shared.channels.dialer.is_plaintext()).then(Default::default);
        let mut view = View {
            security,
            ..view.clone()
        };
        view.volumes.retain(|name, _| *name == shared.name);
        let valid = self.overrides.iter().filter(|(id, it)| {
            view.peers
                .get(id)
                .is_some_and(|peer| advertised(peer) == it.advertised)
        });
        let overrides = valid
            .map(|(id, it)| {
                (
                    *id,
                    mount::Address {
                        host: it.actual.name.clone(),
                        port: it.actual.port.into(),
                    },
                )
            })
            .collect();
        record.set(&mount::View {
            view: Some(view),
            overrides,
        });
    }
}
