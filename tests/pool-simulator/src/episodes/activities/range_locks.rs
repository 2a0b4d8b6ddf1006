//! Three mounts lock ranges of one file, one call at a time. Each call must succeed exactly if it would on a local disk.

use mortar_common::FsError;
use mortar_proto::data::LockType;

use super::name_race::DIRECTORIES;
use crate::episodes::excuses::Excuses;
use crate::kernel::Failed;
use crate::os::scheduler::sleep;
use crate::random::Random;
use crate::world::World;

const BYTES: usize = 8;
const CALLS: usize = 40;

/// Runs in the empty [`DIRECTORIES`], until a fault may have cost a lock.
pub fn run(world: &World, excuses: &Excuses, mut random: Random) {
    if let Err(failed) = lock_ranges(world, excuses, &mut random) {
        assert!(
            excuses.losses().interrupted.contains(&failed.host),
            "{failed:?}"
        );
    }
}

fn lock_ranges(world: &World, excuses: &Excuses, random: &mut Random) -> Result<(), Failed> {
    let path = format!("{}/ranges", random.pick(&DIRECTORIES));
    let open = |app: &crate::kernel::App| app.open(&path, libc::O_CREAT | libc::O_RDWR);
    let files: Vec<_> = Result::from_iter(world.apps().iter().map(open))?;
    let mut held = vec![[LockType::LockUnlock; BYTES]; files.len()];
    for _ in 0..CALLS {
        sleep(random.millis(0..3));
        let (owner, first) = (random.below(files.len()), random.below(BYTES));
        let range = first..=first + random.below((BYTES - first).min(3));
        let wanted = random.pick(&[
            LockType::LockRead,
            LockType::LockWrite,
            LockType::LockUnlock,
        ]);
        let conflicts = |other: &LockType| match wanted {
            LockType::LockUnlock => false,
            LockType::LockRead => *other == LockType::LockWrite,
            LockType::LockWrite => *other != LockType::LockUnlock,
        };
        let mut others = (0..files.len()).filter(|it| *it != owner);
        let is_taken = others.any(|it| held[it][range.clone()].iter().any(conflicts));
        let is_granted = match files[owner].try_lock(first as u64..=*range.end() as u64, wanted) {
            Err(failed) if failed.error == FsError::Again => false,
            outcome => outcome.map(|()| true)?,
        };
        if excuses.has_restarted_all() {
            break;
        }
        assert!(
            is_granted != is_taken,
            "{wanted:?} of {range:?} by mount {owner} was granted: {is_granted}, with {held:?}"
        );
        if is_granted {
            held[owner][range].fill(wanted);
        }
    }
    Ok(())
}
