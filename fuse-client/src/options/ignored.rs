//! The mount options that are accepted and have no effect.

/// Options of mount(8) and systemd, options that tune parts of GlusterFS, and options that are always
/// in effect, such as permission checks and ACLs.
const HARMLESS: &str = "defaults auto noauto user nouser users owner group _netdev nofail \
    comment relatime norelatime strictatime nostrictatime lazytime nolazytime silent loud \
    mand nomand iversion noiversion seclabel default_permissions user_id group_id \
    max_read acl fetch-attempts fopen-keep-cache gid-timeout background-qlen congestion-threshold \
    kernel-writeback-cache auto-invalidation reader-thread-count event-history resolve-gids \
    process-name volume-name volume-id volfile-max-fetch-attempts volfile-check inode-table-size \
    invalidate-limit attr-times-granularity global-threading thin-client mem-accounting \
    localtime-logging lazyatime io-engine fuse-flush-handle-interrupt fuse-setlk-handle-interrupt \
    fuse-handle-copy_file_range fuse-dev-eperm-ratelimit-ns";
const HARMLESS_PREFIXES: [&str; 3] = ["x-", "X-", "halo-"];

/// Options that change the behaviour of a GlusterFS mount, and what applies instead.
const UNSUPPORTED: [(&str, &str); 8] = [
    (
        "auto_unmount",
        "the next mount removes the mount of a killed client",
    ),
    ("noacl", "ACLs are always enforced"),
    (
        "selinux",
        "files have no labels of their own; label the mount with context=",
    ),
    ("aux-gfid-mount", "there is no .gfid directory"),
    (
        "no-root-squash",
        "only the hosts of the pool are exempt from server.root-squash",
    ),
    (
        "xlator-option",
        "Mortar has no translators; see 'mortar volume set help'",
    ),
    ("fuse-mountopts", "give options such as noatime directly"),
    ("dump-fuse", "use log-level=trace"),
];

/// Returns whether the option `key` can be ignored without a warning.
pub(super) fn is_harmless(key: &str) -> bool {
    key.is_empty()
        || HARMLESS.split_whitespace().any(|it| it == key)
        || HARMLESS_PREFIXES.iter().any(|it| key.starts_with(it))
}

/// Returns the warning to print for `key` if it is a known mount option that is unsupported and
/// ignored. Returns `None` for any other option.
pub(super) fn warning_for(key: &str) -> Option<String> {
    let (_, instead) = UNSUPPORTED.iter().find(|it| it.0 == key)?;
    Some(format!("the mount option '{key}' is ignored: {instead}"))
}
