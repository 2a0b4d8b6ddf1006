//! A group's quota on the disks of some hosts. The kernel that runs the tests may have no quotas.

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Mutex;

use mortar_sys::DiskAccess;
use rustix::io::Errno;

use super::{Host, Process};

static USED_UP: Mutex<Option<State>> = Mutex::new(None);

struct State {
    gid: u32,
    hosts: Vec<Host>,
    refusing_chown: Vec<Host>,
}

/// Until it is dropped, the files of one group take no data on some hosts.
pub struct UsedUpQuota(Vec<Host>);

impl UsedUpQuota {
    pub fn of(gid: u32, hosts: &[Host]) -> Self {
        *USED_UP.lock().unwrap() = Some(State {
            gid,
            hosts: hosts.to_vec(),
            refusing_chown: Vec::new(),
        });
        UsedUpQuota(hosts.to_vec())
    }

    /// Makes the next change of such a file's owner fail on each of the hosts.
    pub fn refuse_next_chown(&self) {
        USED_UP.lock().unwrap().as_mut().unwrap().refusing_chown = self.0.clone();
    }
}

impl Drop for UsedUpQuota {
    fn drop(&mut self) {
        *USED_UP.lock().unwrap() = None;
    }
}

/// A change of the owner is a write of no bytes.
pub(super) fn access(
    access: DiskAccess,
    file: BorrowedFd<'_>,
    bytes: &Range<u64>,
) -> Result<(), Errno> {
    let mut used_up = USED_UP.lock().unwrap();
    let Some(quota) = used_up.as_mut().filter(|quota| {
        access == DiskAccess::Write
            && rustix::fs::fstat(file).is_ok_and(|it| it.st_gid == quota.gid)
    }) else {
        return Ok(());
    };
    let host = Process::current().host();
    let is_refused = match bytes.is_empty() {
        true => {
            quota
                .refusing_chown
                .extract_if(.., |it| *it == host)
                .count()
                > 0
        }
        false => quota.hosts.contains(&host),
    };
    if is_refused {
        Err(Errno::DQUOT)
    } else {
        Ok(())
    }
}
