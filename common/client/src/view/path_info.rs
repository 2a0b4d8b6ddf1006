//! Formats the value of `trusted.glusterfs.pathinfo`.

use mortar_common::placement::SetIndex;

use super::ViewWatch;

impl ViewWatch {
    /// Lists `path` on every brick of the replica set `set`, in GlusterFS's syntax. Returns `None`
    /// if the volume has no such set.
    pub fn path_info(&self, set: SetIndex, path: &str) -> Option<String> {
        let (state, name) = (self.shared.lock(), &self.shared.name);
        let view = state.view.as_ref()?;
        let volume = view.volumes.get(name)?;
        let ids = &volume.sets.iter().find(|it| it.index == set.0)?.bricks;
        let bricks = volume.bricks.iter().filter(|it| ids.contains(&it.id));
        let places = bricks.filter_map(|brick| {
            let (host, top) = (&view.peers.get(&brick.peer)?.host, &brick.path);
            Some(format!("<POSIX({top}):{host}:{top}{path}>"))
        });
        let mut text = places.collect::<Vec<_>>().join(" ");
        if ids.len() > 1 {
            text = format!("(<REPLICATE:{name}-replicate-{}> {text})", set.0);
        }
        Some(format!("(<DISTRIBUTE:{name}-dht> {text})"))
    }
}
