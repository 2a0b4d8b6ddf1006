use super::*;

/// The hard link limit of ext4. The brick uses one link for the handle.
const LINKS_MAX: u32 = 65_000;
const NAMES_MAX: u32 = LINKS_MAX - 1;
/// Number of final links up to the limit, which are created through the mount.
const LAST: u32 = 20;

/// Creates `names` hard links to the brick's test file in `beside`, outside the brick. They count
/// against the disk's link limit.
fn link_outside_brick(brick: &Path, beside: &Path, names: u32) {
    let file = brick.join("names/0");
    for number in 0..names {
        fs::hard_link(&file, beside.join(number.to_string())).unwrap();
    }
}

/// Creating all links through the mount is too slow for CI, so most are created directly on the
/// bricks' disks, outside the bricks.
#[test]
fn link_limit_is_one_less_than_that_of_the_disk() {
    let through_the_mount = scale::pick(1_000, NAMES_MAX - LAST);
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let limit = cluster.volume(VOLUME).limits.unwrap().links;
    assert_eq!(limit, NAMES_MAX, "the link limit of a volume on ext4");
    let dir = mount.join("names");
    fs::create_dir(&dir).unwrap();
    let file = dir.join("0");
    fs::write(&file, "one file").unwrap();
    let link = |number: u32| errno(fs::hard_link(&file, dir.join(number.to_string())));
    let backup = cluster.backup(VOLUME);
    let began = Instant::now();
    for number in 1..through_the_mount {
        if number == through_the_mount / 2 {
            backup.kill_brickd();
        }
        link(number).unwrap();
    }
    report::measurement(&format!(
        "{through_the_mount} links to one file in {:?}",
        began.elapsed()
    ));
    backup.start_brickd();
    cluster.wait_healed(VOLUME);
    let beside = ["gfs01", "gfs02"].map(|host| cluster.scratch_dir(&format!("beside-{host}")));
    for (host, beside) in ["gfs01", "gfs02"].iter().zip(&beside) {
        link_outside_brick(
            &cluster.brick(host),
            beside,
            NAMES_MAX - LAST - through_the_mount,
        );
    }
    let taken: Vec<Result<()>> = (0..LAST + 1)
        .map(|number| link(through_the_mount + number))
        .collect();
    let mut expected = vec![Ok(()); LAST as usize];
    expected.push(Err(Errno::MLINK));
    assert_eq!(taken, expected);
    let refused = errno(fs::rename(&file, dir.join("renamed")));
    assert_eq!(refused, Ok(()), "a rename must not need an extra link");
    beside
        .iter()
        .for_each(|beside| fs::remove_dir_all(beside).unwrap());
    // A change made directly on a brick recalls no lease.
    fs::rename(dir.join("renamed"), &file).unwrap();
    let names = u64::from(through_the_mount + LAST);
    wait_until(WITHIN, "the link count is refreshed", || {
        fs::metadata(&file).unwrap().nlink() == names
    });
    assert_eq!(fs::read_dir(&dir).unwrap().count() as u64, names);
    mount.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}
