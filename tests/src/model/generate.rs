//! Proptest strategies that generate random operation sequences.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::strategy::Union;
use rustix::fs::{FallocateFlags, RenameFlags};

use super::op::{
    Acl, Action, Caller, NAMES, NodeType, Op, OpenMode, Outage, RelPath, SLOTS, TimeArg, XattrMode,
};

/// Maximum number of operations in a sequence.
const LEN_MAX: usize = 60;
/// Maximum file offset. It spans a few pages.
const OFFSET_MAX: u32 = 40_000;
const BYTES_MAX: u32 = 20_000;

/// Whether sequences include brick outages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrickOutages {
    /// All bricks stay up.
    Disabled,
    /// Bricks are killed and restarted.
    Enabled,
}

/// Returns a strategy that generates random sequences of namespace, attribute and data operations.
/// `bricks` selects whether they include outages.
pub fn sequences(bricks: BrickOutages) -> BoxedStrategy<Vec<Op>> {
    let outages = match bricks {
        BrickOutages::Disabled => 0,
        BrickOutages::Enabled => 6,
    };
    let acts = Union::new_weighted(
        [
            (40, names()),
            (26, attributes()),
            (60, data()),
            (outages, outage_actions()),
        ]
        .into_iter()
        .filter(|(weight, _)| *weight > 0)
        .collect(),
    );
    vec(
        (caller(), acts).prop_map(|(who, act)| Op {
            caller: who,
            action: act,
        }),
        1..=LEN_MAX,
    )
    .boxed()
}

/// Returns the operations that run before every sequence. They create and open a few objects, so
/// that most random operations find a target.
pub fn setup_ops() -> Vec<Op> {
    let [a, b, c, d] = [0, 1, 2, 3];
    let spot = |names: &[usize]| RelPath(names.to_vec());
    let open = |slot, names: &[usize]| Action::Open {
        slot,
        at: spot(names),
        how: OpenMode::Create,
        mode: 0o666,
    };
    let mkdir = |names: &[usize]| Action::Mkdir {
        at: spot(names),
        mode: 0o777,
    };
    let write = |slot, len| Action::Write {
        slot,
        offset: 0,
        len,
        fill: 7,
    };
    [
        mkdir(&[a]),
        mkdir(&[b]),
        mkdir(&[b, a]),
        open(0, &[c]),
        write(0, 10_000),
        open(1, &[a, a]),
        write(1, 100),
        open(2, &[b, d]),
    ]
    .map(|act| Op {
        caller: Caller::Root,
        action: act,
    })
    .into()
}

fn caller() -> impl Strategy<Value = Caller> {
    prop_oneof![6 => Just(Caller::Root), 1 => Just(Caller::Alice), 1 => Just(Caller::Bob)]
}

fn rel_path() -> impl Strategy<Value = RelPath> {
    let depth = |depth| vec(0..NAMES, depth).prop_map(RelPath);
    prop_oneof![6 => depth(1), 6 => depth(2), 1 => depth(3)]
}

fn slot() -> impl Strategy<Value = usize> {
    0..SLOTS
}

fn mode() -> impl Strategy<Value = u32> {
    proptest::sample::select(vec![
        0o755, 0o644, 0o666, 0o600, 0o755, 0o777, 0o666, 0o700, 0o000, 0o444, 0o4755, 0o6777,
        0o1777, 0o2775,
    ])
}

fn offset() -> impl Strategy<Value = u32> {
    let pages = (0..OFFSET_MAX / 4096).prop_map(|page| page * 4096);
    prop_oneof![2 => Just(0), 3 => 0..OFFSET_MAX, 2 => pages]
}

fn bytes() -> impl Strategy<Value = u32> {
    prop_oneof![1 => Just(0), 4 => 1..BYTES_MAX, 2 => (1..5u32).prop_map(|pages| pages * 4096)]
}

fn arm<S: Strategy + 'static>(
    weight: u32,
    from: S,
    act: impl Fn(S::Value) -> Action + 'static,
) -> (u32, BoxedStrategy<Action>) {
    (weight, from.prop_map(act).boxed())
}

fn names() -> BoxedStrategy<Action> {
    let special = proptest::sample::select(vec![
        NodeType::Fifo,
        NodeType::Socket,
        NodeType::Device,
        NodeType::Whiteout,
        NodeType::File,
    ]);
    let target = proptest::sample::select(vec!["a", "b", "a/b", "c/a", "nowhere"]);
    let flags = proptest::sample::select(vec![
        RenameFlags::empty(),
        RenameFlags::empty(),
        RenameFlags::empty(),
        RenameFlags::NOREPLACE,
        RenameFlags::EXCHANGE,
        RenameFlags::WHITEOUT,
    ]);
    Union::new_weighted(vec![
        arm(6, (rel_path(), mode()), |(at, mode)| Action::Mkdir {
            at,
            mode,
        }),
        arm(3, (rel_path(), special, mode()), |(at, special, mode)| {
            Action::Mknod { at, special, mode }
        }),
        arm(2, (rel_path(), target), |(at, target)| Action::Symlink {
            at,
            target,
        }),
        arm(5, (rel_path(), rel_path()), |(from, to)| Action::Link {
            from,
            to,
        }),
        arm(8, (rel_path(), rel_path(), flags), |(from, to, flags)| {
            Action::Rename { from, to, flags }
        }),
        arm(4, rel_path(), |at| Action::Unlink { at }),
        arm(3, rel_path(), |at| Action::Rmdir { at }),
        arm(1, rel_path(), |at| Action::List { at }),
    ])
    .boxed()
}

fn attributes() -> BoxedStrategy<Action> {
    let uid = proptest::option::of(proptest::sample::select(vec![0u32, 1001, 1002]));
    let gid = proptest::option::of(proptest::sample::select(vec![0u32, 1001, 1003]));
    // POSIX treats a chown of neither id as a no-op, but ext4 updates the ctime.
    let owner = (uid, gid).prop_filter("uid or gid must be set", |(uid, gid)| {
        uid.is_some() || gid.is_some()
    });
    let when = prop_oneof![
        1 => Just(TimeArg::Now),
        1 => Just(TimeArg::Omit),
        4 => (-2_000_000_000..900_000_000i64, 0..1_000_000_000i64)
            .prop_map(|(secs, nanos)| TimeArg::At(secs, nanos)),
    ];
    let xattr = || proptest::sample::select(vec!["user.one", "user.two", "trusted.three"]);
    let flags = prop_oneof![
        3 => Just(XattrMode::Set),
        1 => Just(XattrMode::Create),
        1 => Just(XattrMode::Replace),
    ];
    let acl = proptest::sample::select(vec![Acl::Minimal, Acl::Bob, Acl::Group, Acl::Invalid]);
    let acl_name =
        proptest::sample::select(vec!["system.posix_acl_access", "system.posix_acl_default"]);
    Union::new_weighted(vec![
        arm(4, (rel_path(), mode()), |(at, mode)| Action::Chmod {
            at,
            mode,
        }),
        arm(4, (rel_path(), owner), |(at, (uid, gid))| Action::Chown {
            at,
            uid,
            gid,
        }),
        arm(5, (rel_path(), when), |(at, mtime)| Action::Utimens {
            at,
            mtime,
        }),
        arm(2, (rel_path(), offset()), |(at, len)| Action::Resize {
            at,
            len,
        }),
        arm(
            5,
            (rel_path(), xattr(), 0..300u16, flags),
            |(at, name, len, flags)| Action::SetXattr {
                at,
                name,
                len,
                flags,
            },
        ),
        arm(3, (rel_path(), xattr()), |(at, name)| Action::RemoveXattr {
            at,
            name,
        }),
        arm(4, (rel_path(), acl_name, acl), |(at, name, acl)| {
            Action::SetAcl { at, name, acl }
        }),
    ])
    .boxed()
}

fn data() -> BoxedStrategy<Action> {
    let how = prop_oneof![
        1 => Just(OpenMode::Read),
        2 => Just(OpenMode::Write),
        2 => Just(OpenMode::Append),
        4 => Just(OpenMode::Create),
        1 => Just(OpenMode::CreateNew),
        1 => Just(OpenMode::Truncate),
    ];
    Union::new_weighted(vec![
        arm(
            16,
            (slot(), rel_path(), how, mode()),
            |(slot, at, how, mode)| Action::Open {
                slot,
                at,
                how,
                mode,
            },
        ),
        arm(1, slot(), |slot| Action::Close { slot }),
        arm(3, slot(), |slot| Action::Stat { slot }),
        arm(5, (slot(), offset(), bytes()), |(slot, offset, len)| {
            Action::Read { slot, offset, len }
        }),
        arm(16, writes(), |act| act),
        arm(3, slot(), |slot| Action::Sync { slot }),
        arm(1, (slot(), mode()), |(slot, mode)| Action::Fchmod {
            slot,
            mode,
        }),
        arm(
            1,
            (slot(), 1001..1003u32, 1001..1004u32),
            |(slot, uid, gid)| Action::Fchown { slot, uid, gid },
        ),
        (16, ranges()),
    ])
    .boxed()
}

fn writes() -> impl Strategy<Value = Action> {
    (slot(), offset(), bytes(), 1..=255u8, 0..4u8).prop_map(|(slot, offset, len, fill, kind)| {
        if kind == 0 {
            Action::Store {
                slot,
                offset,
                len,
                fill,
            }
        } else {
            Action::Write {
                slot,
                offset,
                len,
                fill,
            }
        }
    })
}

fn ranges() -> BoxedStrategy<Action> {
    let keep = FallocateFlags::KEEP_SIZE;
    let flags = proptest::sample::select(vec![
        FallocateFlags::empty(),
        keep,
        FallocateFlags::PUNCH_HOLE | keep,
        FallocateFlags::PUNCH_HOLE | keep,
        FallocateFlags::ZERO_RANGE,
        FallocateFlags::ZERO_RANGE | keep,
        FallocateFlags::PUNCH_HOLE,
    ]);
    Union::new_weighted(vec![
        arm(3, (slot(), offset()), |(slot, len)| Action::Truncate {
            slot,
            len,
        }),
        arm(
            5,
            (slot(), flags, offset(), bytes()),
            |(slot, flags, offset, len)| Action::Allocate {
                slot,
                flags,
                offset,
                len,
            },
        ),
        arm(
            4,
            (slot(), slot(), offset(), offset(), bytes()),
            |(from, to, from_offset, to_offset, len)| Action::Copy {
                from,
                to,
                from_offset,
                to_offset,
                len,
            },
        ),
        arm(2, (slot(), offset()), |(slot, offset)| Action::SeekData {
            slot,
            offset,
        }),
        arm(2, (slot(), offset()), |(slot, offset)| Action::SeekHole {
            slot,
            offset,
        }),
    ])
    .boxed()
}

fn outage_actions() -> BoxedStrategy<Action> {
    prop_oneof![
        1 => Just(Action::Outage(Outage::KillPrimary)),
        1 => Just(Action::Outage(Outage::KillBackup)),
        2 => Just(Action::Outage(Outage::Restart)),
    ]
    .boxed()
}
