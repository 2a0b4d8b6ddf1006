//! What a mount and a primary must agree on, so that the mount can predict the outcome of a change.

use crate::data::{Caller, Object, SetTime, Time, set_time};

/// Maximum number of delegations of one session.
pub const DELEGATIONS_MAX: usize = 4096;
/// Maximum number of changes in a batch. The reply cache holds that many results.
pub const BATCH_ENTRIES_MAX: usize = 64;

const NS_PER_SEC: i128 = 1_000_000_000;

impl Object {
    /// Returns the group of a new object in this directory.
    pub fn group_of_child(&self, caller: &Caller) -> u32 {
        match self.mode & libc::S_ISGID {
            0 => caller.gid,
            _ => self.gid,
        }
    }

    /// Returns the mode of an object that is created in this directory with `mode` and `umask`.
    pub fn mode_of_child(&self, mode: u32, umask: u32) -> u32 {
        let masked = mode & !(umask & 0o777);
        match mode & libc::S_IFMT {
            libc::S_IFLNK => libc::S_IFLNK | 0o777,
            libc::S_IFDIR => masked | self.mode & libc::S_ISGID,
            _ => masked,
        }
    }
}

impl Time {
    /// Creates a timestamp from `ns` nanoseconds since the Unix epoch.
    pub fn from_ns(ns: i128) -> Time {
        Time {
            secs: ns.div_euclid(NS_PER_SEC) as i64,
            nanos: ns.rem_euclid(NS_PER_SEC) as u32,
        }
    }

    /// Returns the nanoseconds since 1970.
    pub fn as_ns(self) -> i128 {
        i128::from(self.secs) * NS_PER_SEC + i128::from(self.nanos)
    }
}

impl SetTime {
    /// Returns a timestamp update that sets the explicit `time`.
    pub fn at(time: Time) -> SetTime {
        SetTime {
            when: Some(set_time::When::At(time)),
        }
    }

    /// Returns the explicit time to set, or `None` if no time is given or the current time is to be
    /// used (`UTIME_NOW`).
    pub fn explicit(self) -> Option<Time> {
        match self.when? {
            set_time::When::At(time) => Some(time),
            set_time::When::Now(_) => None,
        }
    }
}
