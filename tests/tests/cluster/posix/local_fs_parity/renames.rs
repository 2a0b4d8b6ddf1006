use super::*;

const KINDS: [&str; 9] = [
    "nothing",
    "file",
    "hard link",
    "folder",
    "full folder",
    "symlink",
    "fifo",
    "socket",
    "device",
];

fn create_object(kind: &str, at: &Path) {
    let mode = Mode::from_raw_mode(0o644);
    match kind {
        "nothing" => {}
        "file" => fs::write(at, at.file_name().unwrap().as_bytes()).unwrap(),
        "hard link" => {
            let other = at.with_file_name("linked");
            fs::write(&other, "linked").unwrap();
            fs::hard_link(other, at).unwrap();
        }
        "folder" => fs::create_dir(at).unwrap(),
        "full folder" => {
            fs::create_dir(at).unwrap();
            fs::write(at.join("inside"), "x").unwrap();
        }
        "symlink" => symlink(at.file_name().unwrap(), at).unwrap(),
        "fifo" => mknodat(CWD, at, FileType::Fifo, mode, 0).unwrap(),
        "socket" => mknodat(CWD, at, FileType::Socket, mode, 0).unwrap(),
        "device" => mknodat(CWD, at, FileType::CharacterDevice, mode, makedev(1, 3)).unwrap(),
        kind => panic!("{kind}"),
    }
}

/// Returns a sorted, recursive listing of `dir` that describes each entry.
fn listing(dir: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let (path, name) = {
            let entry = entry.unwrap();
            (entry.path(), entry.file_name().into_string().unwrap())
        };
        let meta = fs::symlink_metadata(&path).unwrap();
        let kind = meta.file_type();
        let what = match () {
            () if kind.is_dir() => {
                let below = listing(&path);
                lines.extend(below.iter().map(|line| format!("{name}/{line}")));
                format!("directory with {} links", meta.nlink())
            }
            () if kind.is_file() => {
                format!("'{}' {}", fs::read_to_string(&path).unwrap(), meta.nlink())
            }
            () if kind.is_symlink() => format!("-> {:?}", fs::read_link(&path).unwrap()),
            () if kind.is_fifo() => "fifo".to_owned(),
            () if kind.is_socket() => "socket".to_owned(),
            () => format!("device {:x} {:o}", meta.rdev(), meta.mode()),
        };
        lines.push(format!("{name} {what}"));
    }
    lines.sort();
    lines
}

fn rename_variants() -> [(&'static str, RenameFlags); 5] {
    [
        ("rename", RenameFlags::empty()),
        ("NOREPLACE", RenameFlags::NOREPLACE),
        ("EXCHANGE", RenameFlags::EXCHANGE),
        ("WHITEOUT", RenameFlags::WHITEOUT),
        (
            "WHITEOUT with NOREPLACE",
            RenameFlags::WHITEOUT.union(RenameFlags::NOREPLACE),
        ),
    ]
}

#[test]
fn rename_between_all_file_types_matches_the_local_file_system() {
    let mut both = DiskComparison::new();
    for (how, flags) in rename_variants() {
        for from in KINDS {
            for to in KINDS {
                both.case(&format!("{how} of {from} to {to}"), |dir| {
                    create_object(from, &dir.join("from"));
                    fs::create_dir(dir.join("d")).unwrap();
                    create_object(to, &dir.join("d/to"));
                    let (from, to) = (dir.join("from"), dir.join("d/to"));
                    let outcome = renameat_with(CWD, &from, CWD, &to, flags);
                    (outcome, listing(dir))
                });
            }
        }
    }
    for (how, flags) in rename_variants() {
        both.case(
            &format!("{how} of a directory into its own subtree"),
            |dir| {
                fs::create_dir_all(dir.join("a/b")).unwrap();
                let (above, below) = (dir.join("a"), dir.join("a/b/c"));
                let into = renameat_with(CWD, &above, CWD, &below, flags);
                let over = renameat_with(CWD, dir.join("a/b"), CWD, &above, flags);
                (into, over, listing(dir))
            },
        );
        both.case(&format!("{how} between two links to one file"), |dir| {
            fs::write(dir.join("a"), "x").unwrap();
            fs::hard_link(dir.join("a"), dir.join("b")).unwrap();
            let outcome = renameat_with(CWD, dir.join("a"), CWD, dir.join("b"), flags);
            (outcome, listing(dir))
        });
        both.case(&format!("{how} onto itself"), |dir| {
            fs::write(dir.join("a"), "x").unwrap();
            let outcome = renameat_with(CWD, dir.join("a"), CWD, dir.join("a"), flags);
            (outcome, listing(dir))
        });
    }
    both.finish();
}
