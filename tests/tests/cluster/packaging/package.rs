//! Installs the Debian package in a clean Debian system and mounts a volume with two replicas.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tests::cluster::{program, run};

const WITHIN: Duration = Duration::from_secs(120);
/// Timeout for debootstrap, which downloads and unpacks about 100 packages.
const DEBIAN_WITHIN: Duration = Duration::from_secs(600);

/// Script that installs and exercises the package. It runs in its own namespaces, so its changes
/// are private and vanish when it exits.
const INSTALL_AND_MOUNT: &str = r#"
set -eu
hostname gfs01
ip link set lo up
mount --rbind /dev root/dev
mount -t proc proc root/proc
mount -t tmpfs tmpfs root/run
echo '127.0.0.1 localhost gfs01' >root/etc/hosts
cp mortar*.deb root/root/
exec chroot root sh -euc '
    dpkg --install /root/mortar*.deb
    for page in man1/mortar.1 man8/brickd.8 man8/mount.mortar.8; do
        zcat /usr/share/man/$page.gz | grep -q mortar
    done
    ls -d $(sed -n "s,^| .\(/[a-z/.]*\).*,\1,p" /usr/share/doc/mortar/docs/start/installation.md)
    brickd >/tmp/log 2>&1 &
    until mortar peer status >/dev/null 2>&1; do kill -0 $!; sleep 0.1; done
    mortar volume create v01 replica 2 gfs01:/srv/b1 gfs01:/srv/b2 force
    gluster volume start v01
    mount -t mortar gfs01:/v01 /mnt
    echo "it is there" >/mnt/file
    cat /srv/b1/file /srv/b2/file
    umount /mnt
    kill $!
    wait $!
    dpkg --remove mortar-gluster mortar
    ! command -v brickd gluster
'
"#;

/// Bootstraps a minimal Debian of this machine's release into `to`, from the mirror that apt uses.
fn install_debian(to: &Path) {
    let debootstrap = r#"
        . /etc/os-release
        mirror=$(apt-get indextargets --format '$(SITE)' 'Created-By: Packages' | grep -v security | head -n 1)
        exec debootstrap --variant=minbase "$VERSION_CODENAME" "$1" "$mirror"
    "#;
    let mut install = Command::new("sh");
    install.args(["-euc", debootstrap, "sh"]).arg(to);
    // /usr/sbin and /sbin are not in every user's PATH.
    let path = std::env::var("PATH").unwrap_or_default();
    install.env("PATH", format!("{path}:/usr/sbin:/sbin"));
    run(install, DEBIAN_WITHIN).ok();
}

/// Builds the packages in `to`, and returns their paths.
fn build_packages(to: &Path) -> Vec<String> {
    let mut build = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../packaging/build-deb.sh"
    ));
    build.env("BUILD", program("mortar").parent().unwrap());
    build.arg(to);
    // The fastest compression that lintian accepts.
    build.env("DPKG_DEB_COMPRESSOR_TYPE", "gzip");
    build.env("DPKG_DEB_COMPRESSOR_LEVEL", "1");
    let paths = run(build, WITHIN).ok();
    assert_eq!(paths.matches(".deb\n").count(), 2, "{paths}");
    paths.lines().map(str::to_owned).collect()
}

#[test(requires("lintian", "dpkg-deb"), busy)]
fn the_packages_pass_lintian() {
    let dir = tempfile::tempdir().unwrap();
    let mut lintian = Command::new("lintian");
    lintian.args(["--allow-root", "--fail-on", "error,warning"]);
    lintian.args(build_packages(dir.path()));
    run(lintian, DEBIAN_WITHIN).ok();
}

#[test(requires("debootstrap", "dpkg-deb"), downloads, long)]
fn a_clean_debian_with_the_package_gets_a_mounted_volume() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root");
    install_debian(&root);
    assert!(
        !root.join("usr/bin/fusermount3").exists(),
        "the minimal system already has fusermount3"
    );
    build_packages(dir.path());

    let mut host = Command::new("unshare");
    host.args([
        "--mount",
        "--uts",
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
    ]);
    host.args(["sh", "-c", INSTALL_AND_MOUNT])
        .current_dir(dir.path());
    let output = run(host, WITHIN).ok();
    assert!(output.contains("it is there\nit is there\n"), "{output}");
    fs::remove_dir_all(&root).unwrap();
}
