use super::*;

/// Number of entries in the directory.
const ENTRIES: usize = 2_500;
const ENTRIES_FULL: usize = 200_000;
/// Maximum growth of a process's peak memory during the test, in KiB.
const CLIENT_KIB_MAX: u64 = 128 << 10;
const BRICKD_KIB_MAX: u64 = 256 << 10;

/// Returns the peak resident memory of process `pid` in KiB.
fn peak_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM:"));
    let peak = line.and_then(|line| line.split_whitespace().nth(1));
    peak.unwrap().parse().unwrap()
}

fn names_of(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

fn timed<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let done = work();
    let took = began.elapsed();
    report::measurement(&format!("{what}: {took:.1?}"));
    done
}

#[test(busy, long)]
fn large_directory_is_listed_and_removed_in_bounded_memory() {
    let count = scale::pick(ENTRIES, ENTRIES_FULL);
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let processes = || {
        [
            ("client", mount.pid(), CLIENT_KIB_MAX),
            (
                "gfs01",
                cluster.host("gfs01").brickd_pid().unwrap(),
                BRICKD_KIB_MAX,
            ),
            (
                "gfs02",
                cluster.host("gfs02").brickd_pid().unwrap(),
                BRICKD_KIB_MAX,
            ),
        ]
    };
    let before = processes().map(|(_, pid, _)| peak_kib(pid));
    let dir = mount.join("many");
    fs::create_dir(&dir).unwrap();
    let expected: Vec<String> = (0..count).map(|number| format!("{number:06}")).collect();
    timed(&format!("{count} entries created"), || {
        for name in &expected {
            File::create_new(dir.join(name)).unwrap();
        }
    });
    let listed = timed("listed", || names_of(&dir));
    assert!(listed == expected);
    let other = cluster.mount("client", "gfs02,gfs01:/v01", "");
    let entries = timed("listed with attributes on another mount", || {
        let entries = fs::read_dir(other.join("many")).unwrap();
        let files = entries.map(|entry| entry.unwrap().metadata().unwrap());
        files.filter(fs::Metadata::is_file).count()
    });
    assert_eq!(entries, count);
    timed("removed while another mount lists it", || {
        let mut listing = fs::read_dir(other.join("many")).unwrap();
        listing.next().unwrap().unwrap();
        fs::remove_dir_all(&dir).unwrap();
        // The listing ends without an error, as readdir(3) does for a removed directory.
        assert!(listing.all(|entry| entry.is_ok()));
    });
    assert!(!dir.exists());
    for ((who, pid, limit), before) in processes().into_iter().zip(before) {
        let grown = peak_kib(pid).saturating_sub(before);
        report::measurement(&format!(
            "{who}: peak memory {} MiB, of which {} MiB were added by the test",
            peak_kib(pid) >> 10,
            grown >> 10
        ));
        assert!(grown <= limit, "{who} grew by {grown} KiB");
    }
    other.unmount();
    mount.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}
