//! Extended attributes that a host's security modules keep for themselves.

/// The names of host labels. A final `*` matches any suffix. SELinux's tools record in `sehash` and
/// `restorecon_last` what they have labelled.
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

/// Whether an attribute is a label of the host that the file lies on: what SELinux, Smack, AppArmor,
/// IMA, EVM or a BPF module think of it there. Each host has its own, so it is nobody's data. Not the
/// capabilities (`security.capability`) and what programs keep under `security.`: those are.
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
    fn labels_are_the_hosts_and_capabilities_are_not() {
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
