//! Tells without a lock which optional features the mounted volume uses.
//!
//! Each request asks about several features, and most are off. All answers are in one atomic word,
//! which changes only while the view is locked, together with the volume. So a reader that finds a
//! feature off has the answer that the lock would have given.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::{ViewWatch, Volume, VolumeView};

/// An optional feature of a volume. A volume that is absent uses none.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Feature {
    /// The volume has, or has had, several replica sets.
    Distribution,
    /// `client.io-timeout` is set.
    IoTimeout,
    /// A restore or a demotion has invalidated open files.
    OpenEras,
    /// Quotas are enabled.
    Quotas,
    /// `features.read-only` is on.
    ReadOnly,
    /// The volume has active snapshots, or rounds of geo-replication.
    Snapshots,
}

impl Feature {
    fn bit(self) -> u32 {
        1 << self as u32
    }
}

/// The features that the volume uses in the current view.
#[derive(Debug, Default)]
pub(super) struct Features(AtomicU32);

impl Features {
    /// Records the features of `volume`. The caller must hold the lock of the view.
    pub fn update(&self, volume: &Volume) {
        let bits = match volume {
            Volume::Present(volume) => bits_of(volume),
            Volume::Absent => 0,
        };
        self.0.store(bits, Ordering::SeqCst);
    }
}

fn bits_of(volume: &VolumeView) -> u32 {
    let features = [
        (Feature::Distribution, volume.is_distributed),
        (Feature::IoTimeout, volume.io_timeout.is_some()),
        (
            Feature::OpenEras,
            volume.open_era != 0 || volume.current_era != 0,
        ),
        (Feature::Quotas, volume.quotas.is_some()),
        (Feature::ReadOnly, volume.is_read_only),
        (Feature::Snapshots, !volume.snapshots.is_empty()),
    ];
    let used = features.into_iter().filter(|(_, is_used)| *is_used);
    used.fold(0, |bits, (feature, _)| bits | feature.bit())
}

impl ViewWatch {
    /// Returns whether the volume uses `feature`.
    pub(crate) fn uses(&self, feature: Feature) -> bool {
        self.shared.features.0.load(Ordering::SeqCst) & feature.bit() != 0
    }

    /// Returns the volume's latest known state if it uses `feature`. Takes no lock if it does not.
    /// The feature may have been turned off in the returned state.
    pub(crate) fn volume_using(&self, feature: Feature) -> Option<Arc<VolumeView>> {
        match self.uses(feature).then(|| self.current().0)? {
            Volume::Present(volume) => Some(volume),
            Volume::Absent => None,
        }
    }
}
