//! Fetches the root directory's entries from the peers' caches while the replica set that holds the
//! root of a multi-set volume is down.

use std::time::Duration;

use mortar_proto::control::{RootNames, RootNamesRequest};

use super::watch::connect;
use super::{Host, Shared, ViewWatch, Volume};

/// Timeout for each peer's reply.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

impl ViewWatch {
    /// Queries all peers for their cached listing of the volume's root directory and returns the
    /// newest. Returns `None` if the volume is unknown or no peer replies with a listing. Blocks
    /// for up to 2 s.
    pub fn root_entries(&self) -> Option<RootNames> {
        let Volume::Present(volume) = self.current().0 else {
            return None;
        };
        let volume = volume.sets.first()?.volume.clone();
        let hosts = self.shared.lock().hosts.clone();
        let runtime = mortar_sys::runtime("cli", 0);
        let runtime = runtime
            .inspect_err(|error| {
                tracing::error!("cannot query the peers for the root directory listing: {error}")
            })
            .ok()?;
        let queries = hosts
            .iter()
            .map(|host| query_host(&self.shared, host, volume.clone()));
        let replies = runtime.block_on(async { mortar_sys::task::join_all(queries).await });
        newest(replies.into_iter().flatten())
    }
}

async fn query_host(shared: &Shared, host: &Host, volume: Vec<u8>) -> Option<RootNames> {
    let answer = async {
        let mut pool = connect(shared, host).await.ok()?;
        let names = pool.get_root_names(RootNamesRequest { volume }).await;
        names
            .inspect_err(|status| {
                tracing::debug!(
                    "cannot get the root directory listing from {host}: {}",
                    status.message()
                )
            })
            .ok()
    };
    let names = tokio::time::timeout(QUERY_TIMEOUT, answer).await.ok()??;
    Some(names.into_inner())
}

fn newest(replies: impl Iterator<Item = RootNames>) -> Option<RootNames> {
    replies
        .filter(|names| names.root.is_some())
        .max_by_key(|names| {
            names
                .root
                .map(|root| (root.data_counter, root.attr_counter))
        })
}

#[cfg(test)]
mod tests {
    use mortar_proto::data::Object;

    use super::*;

    #[test]
    fn newest_listing_wins() {
        let seen = |data_counter| RootNames {
            root: Some(Object {
                data_counter,
                ..Object::default()
            }),
            ..RootNames::default()
        };
        assert_eq!(newest([RootNames::default()].into_iter()), None);
        let replies = [seen(3), RootNames::default(), seen(7), seen(5)];
        assert_eq!(newest(replies.into_iter()), Some(seen(7)));
    }
}
