//! Enforces the layering rules in the tables of ARCHITECTURE.md, as far as imports reveal them.

use std::fs;
use std::path::{Path, PathBuf};

/// Repository paths, and the names that their code must not reference.
struct Rule {
    of: &'static [&'static str],
    may_not_name: &'static [&'static str],
}

const RULES: &[Rule] = &[
    Rule {
        of: &["common/src"],
        may_not_name: &["std::net", "mortar_proto"],
    },
    Rule {
        of: &["proto/src"],
        may_not_name: &["std::fs", "mortar_client"],
    },
    Rule {
        of: &["common/net"],
        may_not_name: &["mortar_client", "fuser::", "brickd::"],
    },
    Rule {
        of: &["brickd/src/auth.rs", "brickd/src/auth"],
        may_not_name: &[
            "crate::brick",
            "crate::replica",
            "crate::registry",
            "crate::host",
        ],
    },
    Rule {
        of: &["brickd/src/security.rs", "brickd/src/security"],
        may_not_name: &["crate::brick", "crate::replica", "crate::host"],
    },
    Rule {
        of: &["common/client"],
        may_not_name: &["std::fs::File", "fuser::", "fuse_client", "brickd::"],
    },
    Rule {
        of: &["fuse-client"],
        may_not_name: &["brickd::", "openraft", "redb"],
    },
    Rule {
        of: &["brickd/src", "brickd/Cargo.toml"],
        may_not_name: &["fuser::", "fuse_client", "fuse-client"],
    },
    Rule {
        of: &["brickd/cli"],
        may_not_name: &["brickd::brick", "brickd::replica", "brickd::heal"],
    },
    Rule {
        of: &["brickd/src/salvage.rs", "brickd/src/salvage"],
        may_not_name: &[
            "std::net",
            "tokio",
            "crate::registry",
            "crate::host",
            "crate::admin",
        ],
    },
    Rule {
        of: &["brickd/src/brick.rs", "brickd/src/brick"],
        may_not_name: &[
            "std::net",
            "crate::replica",
            "crate::heal",
            "crate::check",
            "crate::split",
            "crate::link",
            "crate::registry",
            "crate::host",
            "crate::admin",
        ],
    },
    Rule {
        of: &["brickd/src/replica/core.rs", "brickd/src/replica/core"],
        may_not_name: &[
            "tokio",
            "Instant",
            "SystemTime",
            "std::fs",
            "std::net",
            "std::thread",
            "rand::",
        ],
    },
    Rule {
        of: &[
            "brickd/src/replica/primary/plan.rs",
            "brickd/src/replica/primary/plan",
        ],
        may_not_name: &["replica::core", "streams", "std::net"],
    },
    Rule {
        of: &["brickd/src/replica/keys.rs", "brickd/src/replica/keys"],
        may_not_name: &["std::thread", "Condvar", "crate::brick"],
    },
    Rule {
        of: &[
            "brickd/src/replica/clients/session_state.rs",
            "brickd/src/replica/clients/session_state",
        ],
        may_not_name: &["std::fs", "std::net", "crate::brick"],
    },
    Rule {
        of: &[
            "brickd/src/replica/clients/lease_table.rs",
            "brickd/src/replica/clients/lease_table",
            "common/client/src/lease",
        ],
        may_not_name: &[
            "std::fs",
            "std::net",
            "std::thread",
            "std::time",
            "now_ms()",
        ],
    },
    Rule {
        of: &["brickd/src/replica/primary/times.rs"],
        may_not_name: &["SystemTime", "Instant"],
    },
    Rule {
        of: &[
            "brickd/src/workers.rs",
            "brickd/src/workers",
            "brickd/src/xattr_size.rs",
        ],
        may_not_name: &["crate::"],
    },
    Rule {
        of: &["brickd/src/steps.rs"],
        may_not_name: &["crate::", "super::"],
    },
    Rule {
        of: &["brickd/src/replica.rs", "brickd/src/replica"],
        may_not_name: &[
            "crate::distribute",
            "crate::registry",
            "crate::host",
            "crate::admin",
        ],
    },
    Rule {
        of: &["brickd/src/distribute.rs", "brickd/src/distribute"],
        may_not_name: &[
            "std::net",
            "crate::link",
            "crate::registry",
            "crate::host",
            "crate::admin",
        ],
    },
    Rule {
        of: &[
            "brickd/src/distribute/core.rs",
            "brickd/src/distribute/core",
        ],
        may_not_name: &[
            "tokio",
            "Instant",
            "SystemTime",
            "now_ms",
            "std::fs",
            "std::thread",
            "random_id",
            "Replica;",
            "Replica,",
            "Distributor",
        ],
    },
    Rule {
        of: &[
            "brickd/src/heal.rs",
            "brickd/src/heal",
            "brickd/src/check.rs",
            "brickd/src/check",
        ],
        may_not_name: &[
            "crate::replica",
            "crate::link",
            "crate::registry",
            "crate::host",
            "crate::admin",
        ],
    },
    Rule {
        of: &["brickd/src/split.rs", "brickd/src/split"],
        may_not_name: &[
            "crate::replica::core",
            "crate::link",
            "crate::registry",
            "crate::host",
            "crate::admin",
        ],
    },
    Rule {
        of: &["brickd/src/link.rs", "brickd/src/link"],
        may_not_name: &[
            "crate::brick",
            "crate::replica",
            "crate::registry",
            "crate::host",
            "crate::admin",
        ],
    },
    Rule {
        of: &["brickd/src/registry.rs", "brickd/src/registry"],
        may_not_name: &[
            "crate::brick",
            "crate::replica",
            "crate::heal",
            "crate::host",
            "crate::admin",
        ],
    },
    Rule {
        of: &["brickd/src/host.rs", "brickd/src/host"],
        may_not_name: &["crate::admin", "openraft", "redb"],
    },
    Rule {
        of: &["brickd/src/admin.rs", "brickd/src/admin"],
        may_not_name: &[
            "crate::brick",
            "crate::replica",
            "crate::heal",
            "crate::host",
            "openraft",
            "redb",
        ],
    },
];

#[test]
fn modules_have_no_forbidden_dependencies() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut violations = Vec::new();
    for rule in RULES {
        for rule_path in rule.of {
            let files = files_of(&root.join(rule_path));
            assert!(
                !files.is_empty(),
                "{rule_path} no longer exists: update its rule"
            );
            for file in files {
                let text = fs::read_to_string(&file).expect("read the source file");
                let code = code_of(&text);
                for (at, line) in code.iter().enumerate() {
                    for name in rule.may_not_name.iter().filter(|name| line.contains(*name)) {
                        let file = file
                            .strip_prefix(&root)
                            .expect("path is under the root")
                            .display();
                        violations.push(format!(
                            "{file}:{}: {rule_path} must not depend on {name}",
                            at + 1
                        ));
                    }
                }
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// Returns the source files at or below `path`, excluding test code.
fn files_of(path: &Path) -> Vec<PathBuf> {
    const TEST_PATHS: [&str; 5] = [
        "tests",
        "tests.rs",
        "testing.rs",
        "scenarios",
        "scenarios.rs",
    ];
    if TEST_PATHS.iter().any(|name| path.ends_with(name)) {
        return Vec::new();
    }
    if path.is_dir() {
        let entries = fs::read_dir(path).expect("list the source directory");
        return entries
            .flat_map(|entry| files_of(&entry.expect("directory entry").path()))
            .collect();
    }
    let is_source = path.is_file()
        && path
            .extension()
            .is_some_and(|end| end == "rs" || end == "toml");
    is_source.then(|| path.to_owned()).into_iter().collect()
}

/// Returns the lines before the first `#[cfg(test)]`, with comments stripped.
fn code_of(text: &str) -> Vec<&str> {
    let lines = text.lines().take_while(|line| *line != "#[cfg(test)]");
    lines
        .map(|line| line.split("//").next().unwrap_or_default())
        .collect()
}
