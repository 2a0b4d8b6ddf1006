//! Boots Debian 12's Linux 6.1 in QEMU, on the host `client`. QEMU emulates the processor, so it needs no KVM.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use crate::cluster::{Cluster, program, run};

/// Where `tests/external.sh` unpacks the kernel's package.
const KERNEL: &str = "/opt/mortar-test-kernel";
/// The modules that the guest needs, in the order of their dependencies.
const MODULES: &str = "virtio virtio_ring virtio_pci_modern_dev virtio_pci_legacy_dev virtio_pci \
    failover net_failover virtio_net fuse autofs4 macvlan sunrpc auth_rpcgss grace lockd nfs_acl nfsd \
    netfs fscache dns_resolver nfs nfsv3 nfsv4";
/// Full preemption exposes more races than Debian's default. With fixed addresses, QEMU translates
/// a program only at its first start.
const KERNEL_OPTIONS: &str = "console=ttyS0 quiet panic=-1 mitigations=off preempt=full norandmaps";

/// Runs the shell script `init` as the guest's first process, and returns the console's output. The guest has
/// busybox, `mount-mortar`, and what the script `populate` puts into its working directory, with their libraries.
pub fn boot(cluster: &Cluster, populate: &str, init: &str, timeout: Duration) -> String {
    let (root, host) = (cluster.scratch_dir("guest"), cluster.host("client"));
    fs::write(
        root.join("init"),
        [include_str!("guest_init.sh"), init].concat(),
    )
    .unwrap();
    fs::set_permissions(root.join("init"), fs::Permissions::from_mode(0o755)).unwrap();
    let script = format!(
        r#"mkdir bin dev etc modules proc sys
        cp /etc/hosts etc/
        cp "$(command -v busybox)" "$CLIENT" bin/
        {populate}
        cp --parents -L $(ldd $(find . -type f) 2>/dev/null | grep -o '[[:space:]]/[^ ]*' | sort -u) .
        number=10
        for name in {MODULES}; do
            cp "$(find {KERNEL}/ -name $name.ko)" modules/$((number += 1))-$name.ko
        done
        find . | busybox cpio -o -H newc >../initramfs"#
    );
    let mut pack = host.script(&root, &script);
    pack.env("CLIENT", program("mount-mortar"));
    run(pack, timeout).ok();
    let mut qemu = host.command("qemu-system-x86_64");
    qemu.args(["-accel", "tcg", "-smp", "2", "-m", "1024", "-no-reboot"])
        .args(["-nodefaults", "-display", "none", "-serial", "stdio"])
        .args(["-netdev", "user,id=net"])
        .args(["-device", "virtio-net-pci,netdev=net,romfile="])
        .args(["-append", KERNEL_OPTIONS])
        .arg("-kernel")
        .arg(Path::new(KERNEL).join("vmlinuz"))
        .arg("-initrd")
        .arg(root.with_file_name("initramfs"));
    let console = run(qemu, timeout).ok();
    println!("{console}");
    console
}
