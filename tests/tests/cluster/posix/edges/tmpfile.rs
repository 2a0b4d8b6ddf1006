use super::*;

/// Opens an `O_TMPFILE` in `dir`, with the additional flags `more`.
fn open_tmpfile(dir: &Path, more: OFlags) -> Result<OwnedFd> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC | more;
    openat(CWD, dir, flags, Mode::from_raw_mode(0o640))
}

/// Links the open `file` at `path`.
fn link_tmpfile(file: &OwnedFd, path: &Path) -> Result<()> {
    let held = format!("/proc/self/fd/{}", file.as_raw_fd());
    linkat(CWD, &*held, CWD, path, AtFlags::SYMLINK_FOLLOW)
}

/// Runs a series of `O_TMPFILE` operations in `dir` and returns their results for comparison.
fn tmpfile_results(dir: &Path) -> Vec<String> {
    let mut results = Vec::new();
    let before = fs::metadata(dir).unwrap();
    let file = open_tmpfile(dir, OFlags::empty()).unwrap();
    write(&file, b"content").unwrap();
    let stat = fstat(&file).unwrap();
    results.push(format!(
        "{:o} {} {}",
        stat.st_mode, stat.st_nlink, stat.st_size
    ));
    let after = fs::metadata(dir).unwrap();
    let same_times = before.mtime_nsec() == after.mtime_nsec();
    results.push(format!(
        "{same_times} {}",
        fs::read_dir(dir).unwrap().count()
    ));
    results.push(format!("{:?}", link_tmpfile(&file, &dir.join("named"))));
    results.push(format!("{:?}", link_tmpfile(&file, &dir.join("named"))));
    results.push(format!("{:?}", link_tmpfile(&file, &dir.join("twice"))));
    results.push(format!("{}", fstat(&file).unwrap().st_nlink));
    fs::remove_file(dir.join("named")).unwrap();
    fs::remove_file(dir.join("twice")).unwrap();
    results.push(format!("{:?}", link_tmpfile(&file, &dir.join("again"))));
    let never = open_tmpfile(dir, OFlags::EXCL).unwrap();
    results.push(format!("{:?}", link_tmpfile(&never, &dir.join("never"))));
    results.push(format!(
        "{:?}",
        open_tmpfile(&dir.join("none"), OFlags::empty()).err()
    ));
    fs::write(dir.join("file"), "").unwrap();
    results.push(format!(
        "{:?}",
        open_tmpfile(&dir.join("file"), OFlags::empty()).err()
    ));
    results
}

#[test]
fn tmpfile_matches_the_local_file_system() {
    let mut both = DiskComparison::new();
    both.case("O_TMPFILE operations", tmpfile_results);
    both.finish();
}

/// Files are created, linked and closed with both replicas online, with one, and across the loss of
/// the primary.
#[test]
fn tmpfile_survives_the_loss_of_a_brick() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let backup = cluster.backup(VOLUME);
    let make = |text: &str| {
        let file = open_tmpfile(mount.path(), OFlags::empty()).unwrap();
        write(&file, text.as_bytes()).unwrap();
        file
    };
    let (before, dropped) = (make("before"), make("dropped"));
    backup.kill_brickd();
    let (meanwhile, named_later) = (make("meanwhile"), make("later"));
    link_tmpfile(&before, &mount.join("before")).unwrap();
    link_tmpfile(&meanwhile, &mount.join("meanwhile")).unwrap();
    backup.start_brickd();
    cluster.wait_healed(VOLUME);
    let primary = cluster.primary(VOLUME);
    primary.kill_brickd();
    link_tmpfile(&named_later, &mount.join("later")).unwrap();
    let mut back = [0; 16];
    let len = pread(&dropped, &mut back[..], 0).unwrap();
    assert_eq!(&back[..len], b"dropped");
    drop(dropped);
    primary.start_brickd();
    cluster.wait_healed(VOLUME);
    for name in ["before", "meanwhile", "later"] {
        assert_eq!(fs::read_to_string(mount.join(name)).unwrap(), name);
    }
    drop((before, meanwhile, named_later));
    mount.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}
