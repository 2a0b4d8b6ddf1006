//! Runs the program `kernel-checks` on Debian 12's Linux 6.1, whose FUSE invalidates fewer pages than
//! that of later kernels. QEMU emulates the processor, so the test needs no KVM.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tests::cluster::{Cluster, program, run};

/// Where `tests/external.sh` unpacks the kernel's package.
const KERNEL: &str = "/opt/mortar-test-kernel";
/// The modules that the guest needs, in the order of their dependencies.
const MODULES: &str = "virtio virtio_ring virtio_pci_modern_dev virtio_pci_legacy_dev virtio_pci \
    failover net_failover virtio_net fuse";
/// Full preemption exposes more races than Debian's default.
const KERNEL_OPTIONS: &str = "console=ttyS0 quiet panic=-1 mitigations=off preempt=full";
const TIMEOUT: Duration = Duration::from_secs(480);

/// Packs the client, the checks, their libraries and the modules into an initramfs.
fn build_initramfs(cluster: &Cluster) -> PathBuf {
    let root = cluster.scratch_dir("guest");
    let init = root.join("init");
    fs::write(&init, include_str!("old_kernel/init.sh")).unwrap();
    fs::set_permissions(init, fs::Permissions::from_mode(0o755)).unwrap();
    let script = format!(
        r#"mkdir bin dev etc modules proc sys
        cp /etc/hosts etc/
        cp "$(command -v busybox)" "$CLIENT" "$CHECKS" bin/
        cp --parents -L $(ldd bin/* | grep -o '[[:space:]]/[^ ]*' | sort -u) .
        number=10
        for name in {MODULES}; do
            cp "$(find {KERNEL}/ -name $name.ko)" modules/$((number += 1))-$name.ko
        done
        find . | busybox cpio -o -H newc >../initramfs"#
    );
    let mut command = cluster.host("client").script(&root, &script);
    command.env("CLIENT", program("mount-mortar"));
    command.env("CHECKS", env!("CARGO_BIN_EXE_kernel-checks"));
    run(command, TIMEOUT).ok();
    root.with_file_name("initramfs")
}

#[test(
    long,
    requires("qemu-system-x86_64", "busybox", "/opt/mortar-test-kernel/vmlinuz")
)]
fn appends_mappings_and_two_mounts_work_on_linux_6_1() {
    let cluster = Cluster::one_host();
    let records = tests::scale::pick(120, 5_000);
    let mut qemu = cluster.host("client").command("qemu-system-x86_64");
    qemu.args(["-accel", "tcg", "-smp", "2", "-m", "512", "-no-reboot"])
        .args(["-nodefaults", "-display", "none", "-serial", "stdio"])
        .args(["-netdev", "user,id=net"])
        .args(["-device", "virtio-net-pci,netdev=net,romfile="])
        .args(["-append", &format!("{KERNEL_OPTIONS} RECORDS={records}")])
        .arg("-kernel")
        .arg(Path::new(KERNEL).join("vmlinuz"))
        .arg("-initrd")
        .arg(build_initramfs(&cluster));
    let console = run(qemu, tests::scale::pick(TIMEOUT, TIMEOUT * 6)).ok();
    println!("{console}");
    assert!(console.contains("kernel 6.1."), "another kernel has booted");
    assert!(console.contains("all checks passed"), "a check has failed");
    let problems = [" WARN ", " ERROR "];
    assert!(!problems.iter().any(|it| console.contains(it)));
    cluster.assert_logs_clean(&[]);
}
