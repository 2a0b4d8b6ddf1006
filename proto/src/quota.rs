//! Directory quotas: what an object is charged, and how usage compares with limits.
//!
//! A quota covers a *project*: the objects that are tagged with its id. New objects inherit the tag.
//! An object has the tag of its innermost quota, and also counts in the quotas above that.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use mortar_common::{Gfid, ProjectId};

use crate::control::{BrickState, CopyRole};
use crate::data::{Object, Usage, UsageTable};
use crate::registry::{Limit, Quota, QuotaState, Quotas, Volume};

/// File sizes are rounded up to this unit. Allocated blocks would differ between replicas.
pub const CHARGE_UNIT: u64 = 4096;

/// What a limit applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resource {
    /// The sizes of regular files.
    Bytes,
    /// The number of files and directories.
    Objects,
}

impl Resource {
    /// Both resources.
    pub const ALL: [Resource; 2] = [Resource::Bytes, Resource::Objects];

    /// Returns the name of this quota resource, `bytes` or `objects`, as used in messages, JSON and
    /// metrics.
    pub fn name(self) -> &'static str {
        match self {
            Resource::Bytes => "bytes",
            Resource::Objects => "objects",
        }
    }
}

impl Usage {
    /// The charge for one directory.
    pub const DIRECTORY: Usage = Usage {
        bytes: 0,
        files: 0,
        directories: 1,
    };

    /// Returns the quota usage of one non-directory, with `size` rounded up to the charging unit.
    /// Only a regular file has a `size`.
    pub fn of_file(size: u64) -> Self {
        Usage {
            bytes: size.div_ceil(CHARGE_UNIT).saturating_mul(CHARGE_UNIT),
            files: 1,
            directories: 0,
        }
    }

    /// Returns the quota usage of an object with these attributes.
    pub fn of_object(mode: u32, size: u64) -> Self {
        match mode & libc::S_IFMT {
            libc::S_IFDIR => Usage::DIRECTORY,
            libc::S_IFREG => Usage::of_file(size),
            _ => Usage::of_file(0),
        }
    }

    /// Returns the used amount of `resource`.
    pub fn of(self, resource: Resource) -> u64 {
        match resource {
            Resource::Bytes => self.bytes,
            Resource::Objects => self.files.saturating_add(self.directories),
        }
    }

    /// Returns the sum of two quota usages, saturating on overflow.
    pub fn plus(self, other: Usage) -> Usage {
        self.combine(other, u64::saturating_add)
    }

    /// Returns this quota usage minus `other`, saturating at zero.
    pub fn minus(self, other: Usage) -> Usage {
        self.combine(other, u64::saturating_sub)
    }

    fn combine(self, other: Usage, with: fn(u64, u64) -> u64) -> Usage {
        Usage {
            bytes: with(self.bytes, other.bytes),
            files: with(self.files, other.files),
            directories: with(self.directories, other.directories),
        }
    }
}

impl UsageTable {
    /// Returns the usage charged to the quota id `project`.
    pub fn of(&self, project: ProjectId) -> Usage {
        self.projects.get(&project.0).copied().unwrap_or_default()
    }

    /// Returns the total usage charged to the quota ids `projects`.
    pub fn sum(&self, projects: &[ProjectId]) -> Usage {
        projects
            .iter()
            .fold(Usage::default(), |sum, it| sum.plus(self.of(*it)))
    }

    /// Adds `usage` to the amount charged to the quota id `project`.
    pub fn add(&mut self, project: ProjectId, usage: Usage) {
        self.set(project, self.of(project).plus(usage));
    }

    /// Subtracts `usage` from the amount charged to the quota id `project`.
    pub fn subtract(&mut self, project: ProjectId, usage: Usage) {
        self.set(project, self.of(project).minus(usage));
    }

    fn set(&mut self, project: ProjectId, usage: Usage) {
        match usage == Usage::default() {
            true => self.projects.remove(&project.0),
            false => self.projects.insert(project.0, usage),
        };
    }
}

impl Quota {
    /// Returns the project id that is stored in the objects of this quota.
    pub fn project(&self) -> ProjectId {
        ProjectId(self.id)
    }

    /// Returns the quota's directory.
    pub fn root(&self) -> Gfid {
        Gfid {
            hi: self.root_hi,
            lo: self.root_lo,
        }
    }

    /// Returns the limit on `resource`.
    pub fn limit(&self, resource: Resource) -> Option<Limit> {
        match resource {
            Resource::Bytes => self.bytes,
            Resource::Objects => self.objects,
        }
    }

    /// Returns whether the quota's directory tree must be walked, to store the quota's id in its
    /// objects or to delete them.
    pub fn needs_walk(&self) -> bool {
        match self.state() {
            QuotaState::QuotaScanning | QuotaState::QuotaDeleting => true,
            QuotaState::QuotaActive | QuotaState::QuotaMissing => false,
        }
    }

    /// Requests a new, complete scan of the quota's directory tree. A scan in progress is not
    /// enough, because it may already have passed the objects that need it.
    pub fn rescan(&mut self) {
        self.set_state(QuotaState::QuotaScanning);
        self.rescans = self.rescans.wrapping_add(1);
    }

    /// Returns whether `path` is above, at or below the recorded path of this quota's directory.
    pub fn overlaps(&self, path: &str) -> bool {
        Path::new(path).starts_with(&self.path) || Path::new(&self.path).starts_with(path)
    }
}

impl Limit {
    /// Returns the soft quota limit: the usage above which an alert is raised.
    pub fn soft(self) -> u64 {
        (u128::from(self.hard) * u128::from(self.soft_percent.min(100)) / 100) as u64
    }
}

impl Quotas {
    /// Returns the innermost quota of the objects that store the quota id `tag`, or `None` if they
    /// count towards no quota.
    pub fn of_tag(&self, tag: u32) -> Option<&Quota> {
        self.projects.get(self.heirs.get(&tag).unwrap_or(&tag))
    }

    /// Returns the quotas in which an object that stores the quota id `tag` counts, innermost
    /// first.
    pub fn chain(&self, tag: u32) -> impl Iterator<Item = &Quota> {
        // An edited backup could hold a cycle.
        std::iter::successors(self.of_tag(tag), |it| self.projects.get(&it.parent))
            .take(self.projects.len())
    }

    /// Returns whether an object that stores the quota id `tag` counts in the quota `id`.
    pub fn covers(&self, id: u32, tag: u32) -> bool {
        self.chain(tag).any(|it| it.id == id)
    }

    /// Returns whether the scan of the quota `id` must store that id in `object`, which lies in its
    /// tree. A file with hard links in two quotas keeps its current one, unless that quota encloses
    /// `id`.
    pub fn must_tag(&self, id: u32, object: &Object) -> bool {
        let is_shared = !object.is_dir() && object.nlink > 1;
        let keeps = |other: &Quota| {
            Some(other.root()) == object.gfid || is_shared && !self.covers(other.id, id)
        };
        object.project != id && !self.projects.get(&object.project).is_some_and(keeps)
    }

    /// Converts `by_tag`, the usage per quota id stored in objects, to the total usage of each
    /// quota, including the quotas nested in it.
    pub fn roll_up(&self, by_tag: &UsageTable) -> UsageTable {
        let mut sums = UsageTable {
            is_counting: by_tag.is_counting,
            ..UsageTable::default()
        };
        for (tag, usage) in &by_tag.projects {
            self.chain(*tag)
                .for_each(|it| sums.add(it.project(), *usage));
        }
        sums
    }

    /// Returns the quota whose recorded path is `path`.
    pub fn at(&self, path: &str) -> Option<&Quota> {
        self.projects
            .values()
            .find(|it| Path::new(&it.path) == Path::new(path))
    }

    /// Returns the limit of `quota` on `resource`, with the default soft limit filled in.
    pub fn effective_limit(&self, quota: &Quota, resource: Resource) -> Option<Limit> {
        quota.limit(resource).map(|limit| match limit.soft_percent {
            0 => Limit {
                soft_percent: self.default_soft_percent,
                ..limit
            },
            _ => limit,
        })
    }
}

/// One quota and its usage in all replica sets.
#[derive(Clone, Debug)]
pub struct QuotaReport {
    /// The quota, with its effective limits.
    pub quota: Quota,
    /// The sum over the sets that have a primary.
    pub usage: Usage,
    /// `active`, or a word for why the usage may not be exact.
    pub state: &'static str,
}

impl Volume {
    /// Returns the quota settings, unless quotas are disabled.
    pub fn enabled_quotas(&self) -> Option<&Quotas> {
        self.quotas.as_ref().filter(|it| it.is_enabled)
    }

    /// Returns the options that `volume info` lists. GlusterFS's tools find the quota switch there.
    pub fn listed_options(&self) -> BTreeMap<&str, &str> {
        let stored = self
            .options
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()));
        stored
            .chain(self.enabled_quotas().map(|_| ("features.quota", "on")))
            .collect()
    }

    /// Returns one report per quota, sorted by path, with the usage summed over the primaries among
    /// `bricks`. The list is empty if quotas are disabled.
    pub fn quota_reports(&self, bricks: &[BrickState]) -> Vec<QuotaReport> {
        let Some(quotas) = self.enabled_quotas() else {
            return Vec::new();
        };
        let primaries = bricks
            .iter()
            .filter(|it| it.role() == CopyRole::CopyPrimary);
        let sets: HashMap<u32, UsageTable> = primaries
            .filter_map(|it| Some((self.set_of(it.id), quotas.roll_up(it.usage.as_ref()?))))
            .collect();
        let report = |quota: &Quota| QuotaReport {
            quota: Quota {
                bytes: quotas.effective_limit(quota, Resource::Bytes),
                objects: quotas.effective_limit(quota, Resource::Objects),
                ..quota.clone()
            },
            usage: sets
                .values()
                .fold(Usage::default(), |sum, it| sum.plus(it.of(quota.project()))),
            state: match quota.state() {
                QuotaState::QuotaDeleting => "deleting",
                QuotaState::QuotaMissing => "missing",
                _ if sets.len() < self.sets.len() => "partial",
                QuotaState::QuotaScanning => "scanning",
                QuotaState::QuotaActive if sets.values().any(|it| it.is_counting) => "counting",
                QuotaState::QuotaActive => "active",
            },
        };
        let mut reports = Vec::from_iter(quotas.projects.values().map(report));
        reports.sort_by(|one, other| one.quota.path.cmp(&other.quota.path));
        reports
    }
}
