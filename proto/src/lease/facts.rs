//! Derives what a reply states about the file system. The primary grants keys for these facts, and
//! the client caches those whose keys it is granted.

use std::collections::{BTreeMap, BTreeSet};

use mortar_common::Gfid;

use crate::data::op::Op as OpKind;
use crate::data::{self, DirEntry, Object, ReadDir, ReadDirPage, RenameMode, Request, result};

/// The object that a name refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Target {
    /// The object.
    pub gfid: Gfid,
    /// Its `S_IFMT` bits.
    pub file_type: u32,
    /// Its last known replica set, encoded as `Object.home`. No key covers this.
    pub home: u32,
}

/// The state of one name.
#[derive(Clone, Copy, Debug)]
pub struct Binding<'a> {
    /// The directory.
    pub parent: Gfid,
    /// The name in it.
    pub name: &'a [u8],
    /// `None` if the name is absent.
    pub target: Option<Target>,
}

/// One statement of a reply.
#[derive(Clone, Copy, Debug)]
pub enum Fact<'a> {
    /// The attributes of an object.
    Attributes(Gfid, &'a Object),
    /// A name that was looked up.
    Found(Binding<'a>),
    /// A name after the request's change. This is false if the change was a no-op, or if the reply
    /// comes from the reply cache.
    Changed(Binding<'a>),
    /// The name of a directory that the request has created, with the same reservations.
    NewDirectory(Binding<'a>),
    /// A part of a directory's listing.
    Page(Gfid, &'a ReadDir, &'a ReadDirPage),
}

impl Target {
    fn of(object: &Object) -> Option<Target> {
        let gfid = object.gfid.filter(|_| object.mode != 0)?;
        Some(Target {
            gfid,
            file_type: object.mode & libc::S_IFMT,
            home: object.home,
        })
    }

    /// Returns the object that a listed entry refers to.
    pub fn of_entry(entry: &DirEntry) -> Option<Target> {
        let home = entry.object.map_or(entry.home, |it| it.home);
        Some(Target {
            gfid: entry.gfid?,
            file_type: entry.r#type << 12,
            home,
        })
    }
}

/// Returns the cacheable state of names and objects that the `results` of `request` report. Omits
/// results that a later operation of the request may have made stale.
pub fn facts_of<'a>(request: &'a Request, results: &'a [data::Result]) -> Vec<Fact<'a>> {
    if !request.logged.is_empty() {
        return facts_of_batch(request, results).unwrap_or_default();
    }
    let mut facts = Vec::new();
    for (op, result) in request.ops.iter().zip(results).rev() {
        let Some(op) = &op.op else { break };
        add_names(op, result, &mut facts);
        if result.errno == 0 {
            // These operations also report objects that they have freed.
            let removes = matches!(op, OpKind::Unlink(_) | OpKind::Rmdir(_) | OpKind::Rename(_));
            let objects = result.objects.iter().filter(|it| it.nlink > 0 || !removes);
            facts.extend(objects.filter_map(attributes));
        }
        if !matches!(
            op,
            OpKind::Getattr(_) | OpKind::Lookup(_) | OpKind::Readdir(_)
        ) {
            break;
        }
    }
    facts
}

/// Returns the cacheable state of each name and object that a `batch` of logged changes has
/// touched, once each and as of the end of the batch. Returns `None` if the batch has failed or has
/// an operation of another kind. It states all names or none, because a new directory would seem to
/// lack the others.
fn facts_of_batch<'a>(batch: &'a Request, results: &'a [data::Result]) -> Option<Vec<Fact<'a>>> {
    results.last().filter(|it| it.errno == 0)?;
    let objects = BTreeMap::from_iter(
        results
            .iter()
            .flat_map(|it| &it.objects)
            .map(|it| (it.gfid, it)),
    );
    let mut names = Vec::new();
    for (op, logged) in batch.ops.iter().zip(&batch.logged) {
        match op.op.as_ref()? {
            OpKind::Create(op) if logged.renamed_to.is_empty() => {
                names.push((op.parent?, &op.name, op.gfid))
            }
            OpKind::Create(op) => names.extend([
                (op.parent?, &op.name, None),
                (op.parent?, &logged.renamed_to, op.gfid),
            ]),
            OpKind::Rename(op) => names.extend([
                (op.from_parent?, &op.from_name, None),
                (op.to_parent?, &op.to_name, op.gfid),
            ]),
            OpKind::Link(op) => names.push((op.parent?, &op.name, op.gfid)),
            OpKind::Unlink(op) => names.push((op.parent?, &op.name, None)),
            OpKind::Rmdir(op) => names.push((op.parent?, &op.name, None)),
            OpKind::Write(_) | OpKind::Setattr(_) => {}
            _ => return None,
        }
    }
    let (mut facts, mut stated) = (Vec::new(), BTreeSet::new());
    for (parent, name, gfid) in names
        .into_iter()
        .rev()
        .filter(|it| objects.contains_key(&Some(it.0)) && stated.insert((it.0, it.1)))
    {
        let target = match gfid {
            Some(_) => Some(Target::of(objects.get(&gfid)?)?),
            None => None,
        };
        let binding = Binding {
            parent,
            name,
            target,
        };
        // A batch renames no directory.
        facts.push(
            match target.is_some_and(|it| it.file_type == libc::S_IFDIR) {
                true => Fact::NewDirectory(binding),
                false => Fact::Changed(binding),
            },
        );
    }
    facts.reverse();
    facts.extend(
        objects
            .into_values()
            .filter(|it| it.nlink > 0)
            .filter_map(attributes),
    );
    Some(facts)
}

fn attributes(object: &Object) -> Option<Fact<'_>> {
    let gfid = object
        .gfid
        .filter(|_| object.mode != 0 && !object.elsewhere)?;
    Some(Fact::Attributes(gfid, object))
}

fn add_names<'a>(
    op: &'a OpKind,
    result: &'a data::Result,
    facts: &mut Vec<Fact<'a>>,
) -> Option<()> {
    let absent = |parent: Option<Gfid>, name: &'a [u8]| {
        Some(Binding {
            parent: parent?,
            name,
            target: None,
        })
    };
    let bound = |parent, name, gfid: Option<Gfid>| {
        let object = result.objects.iter().find(|it| it.gfid == gfid)?;
        Some(Binding {
            target: Some(Target::of(object)?),
            ..absent(parent, name)?
        })
    };
    match (op, result.errno) {
        (OpKind::Lookup(op), libc::ENOENT) if result.objects.is_empty() => {
            facts.push(Fact::Found(absent(op.parent, &op.name)?));
        }
        (OpKind::Lookup(op), 0) => {
            facts.push(Fact::Found(bound(
                op.parent,
                &op.name,
                result.objects.first()?.gfid,
            )?));
        }
        (OpKind::Readdir(op), 0) if let Some(result::Ok::Readdir(page)) = &result.ok => {
            facts.push(Fact::Page(op.gfid?, op, page));
            facts.extend(
                page.entries
                    .iter()
                    .filter_map(|it| attributes(it.object.as_ref()?)),
            );
        }
        (OpKind::Create(op), 0) if !op.name.is_empty() => {
            let binding = bound(op.parent, &op.name, op.gfid)?;
            facts.push(match op.mode & libc::S_IFMT {
                libc::S_IFDIR => Fact::NewDirectory(binding),
                _ => Fact::Changed(binding),
            });
        }
        (OpKind::Link(op), 0) => facts.push(Fact::Changed(bound(op.parent, &op.name, op.gfid)?)),
        (OpKind::Unlink(op), 0) => facts.push(Fact::Changed(absent(op.parent, &op.name)?)),
        (OpKind::Rmdir(op), 0) => facts.push(Fact::Changed(absent(op.parent, &op.name)?)),
        (OpKind::Rename(op), 0)
            if matches!(
                op.how(),
                RenameMode::RenameReplace | RenameMode::RenameNoreplace
            ) =>
        {
            let names = [
                absent(op.from_parent, &op.from_name)?,
                bound(op.to_parent, &op.to_name, op.gfid)?,
            ];
            facts.extend(names.map(Fact::Changed));
        }
        // Stating nothing is always safe.
        _ => {}
    }
    Some(())
}
