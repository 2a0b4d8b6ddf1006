use std::collections::BTreeSet;
use std::process::Command;

use super::*;

/// The deviations from a local file system that docs/reference/posix.md lists.
const LISTED: [&str; 15] = [
    "atime of a file",
    "atime of a directory",
    "birth time",
    "FS_IOC_GETFLAGS",
    "FS_IOC_FSGETXATTR",
    "FS_IOC_GETFSUUID",
    "FIEMAP",
    "insert range",
    "collapse range",
    "xattr of 3,800 bytes",
    "label of SELinux",
    "O_DIRECT unaligned",
    "RWF_NOWAIT",
    "epoll of a file",
    "PC_LINK_MAX",
];

#[test(requires("python3"))]
fn every_deviation_from_the_local_file_system_is_documented() {
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/cluster/posix/edges/deviations.py"
    );
    let both = DiskComparison::new();
    let output_text = [both.cluster.scratch_dir("disk"), both.mount.join("folder")].map(|dir| {
        fs::create_dir_all(&dir).unwrap();
        let output = Command::new("python3")
            .arg(script)
            .arg(&dir)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    });
    let lines = output_text
        .each_ref()
        .map(|output_text| output_text.lines().collect::<Vec<_>>());
    assert_eq!(lines[0].len(), lines[1].len());
    let differing = lines[0]
        .iter()
        .zip(&lines[1])
        .filter(|(disk, mount)| disk != mount);
    let differing: Vec<_> = differing.collect();
    let names = differing
        .iter()
        .map(|(disk, _)| disk.split(':').next().unwrap());
    let listed = BTreeSet::from(LISTED);
    let unlisted: Vec<_> = names.filter(|name| !listed.contains(name)).collect();
    assert!(
        unlisted.is_empty(),
        "undocumented deviations {unlisted:?} among {differing:#?}"
    );
    report::measurement(&format!(
        "{} of {} calls differ",
        differing.len(),
        lines[0].len()
    ));
    both.finish();
}
