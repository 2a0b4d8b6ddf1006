//! Extended attributes that belong to a host's security modules.

/// The xattr names of host-local security labels. A trailing `*` matches any suffix. SELinux tools
/// use `sehash` and `restorecon_last` to record what they have labelled.
pub const HOST_LABELS: [&str; 8] = [
    "security.selinux",
    "security.sehash",
    "security.restorecon_last",
    "security.apparmor",
    "security.ima",
    "security.evm",
    "security.SMACK64*",
    "security.bpf.*",
];

/// Returns whether the xattr `name` is a host-local security label of SELinux, Smack, AppArmor,
/// IMA, EVM or a BPF module. Each host has its own labels, so they are not user data.
/// `security.capability` and applications' own `security.` xattrs are user data.
pub fn is_host_label(name: &[u8]) -> bool {
    let matches = |label: &&str| match label.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix.as_bytes()),
        None => name == label.as_bytes(),
    };
    HOST_LABELS.iter().any(matches)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn security_labels_are_host_local_but_capabilities_are_not() {
        for label in ["selinux", "SMACK64", "SMACK64EXEC", "ima", "evm", "bpf.x"] {
            assert!(is_host_label(format!("security.{label}").as_bytes()));
        }
        for data in [
            "security.capability",
            "security.NTACL",
            "security.selinux.old",
            "user.selinux",
            "trusted.security.selinux",
        ] {
            assert!(!is_host_label(data.as_bytes()), "{data}");
        }
    }
}
