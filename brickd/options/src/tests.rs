//! Tests of option defaults, value parsing and name lookup.

use super::*;

#[test]
fn every_default_is_in_its_range() {
    for spec in TABLE {
        assert!(spec.parse(spec.default).is_ok(), "{}", spec.key);
        assert!(spec.description.ends_with('.'), "{}", spec.key);
    }
    let options = Options::of(&Volume::default());
    assert_eq!(options.ping_timeout_ms, 5_000);
    assert_eq!(options.stall_timeout_ms, 20_000);
    assert_eq!(options.reserve_percent, 1);
    assert_eq!(options.self_heal, SelfHeal::On);
    assert_eq!(options.favorite_child, FavoriteChildPolicy::None);
    assert_eq!(options.split_unit, SplitBrainUnit::File);
    assert_eq!(options.io_timeout_ms, None);
    assert_eq!(options.inode_limit, 500_000);
    assert_eq!(options.readdir_memory_bytes, 64 << 20);
}

#[test]
fn set_values_are_parsed() {
    let mut volume = Volume::default();
    for (key, text) in [
        ("network.ping-timeout", "10s"),
        ("storage.reserve", "5%"),
        ("cluster.self-heal-daemon", "disable"),
        ("client.io-timeout", "2min"),
        ("brick.readdir-memory", "128MB"),
        ("cluster.favorite-child-policy", "mtime"),
        ("cluster.split-unit", "volume"),
        ("client.inode-limit", "unreadable"),
    ] {
        volume.options.insert(key.to_owned(), text.to_owned());
    }
    let options = Options::of(&volume);
    assert_eq!(options.ping_timeout_ms, 10_000);
    assert_eq!(options.reserve_percent, 5);
    assert_eq!(options.self_heal, SelfHeal::Off);
    assert_eq!(options.favorite_child, FavoriteChildPolicy::Mtime);
    assert_eq!(options.split_unit, SplitBrainUnit::Volume);
    assert_eq!(options.io_timeout_ms, Some(120_000));
    assert_eq!(options.readdir_memory_bytes, 128 << 20);
    assert_eq!(options.inode_limit, 500_000);
}

#[test]
fn invalid_values_are_rejected_with_the_range() {
    for bad in [
        "0",
        "61",
        "-1",
        "5.5",
        "",
        "five",
        "99999999999999999999",
        "5h",
        "1 2",
    ] {
        let message = PING_TIMEOUT.parse(bad).unwrap_err().0;
        assert!(message.contains("1 to 60 seconds"), "{bad}: {message}");
    }
    assert!(
        READDIR_MEMORY
            .parse("1K")
            .unwrap_err()
            .0
            .contains("1MiB to 16GiB bytes")
    );
    assert!(
        SELF_HEAL
            .parse("maybe")
            .unwrap_err()
            .0
            .contains("on or off")
    );
}

#[test]
fn names_are_looked_up_and_typos_get_suggestions() {
    assert_eq!(find("ping-timeout").unwrap().key, "network.ping-timeout");
    let message = find("network.pingtimeout").unwrap_err().0;
    assert!(
        message.ends_with("Did you mean network.ping-timeout?"),
        "{message}"
    );
    assert!(
        find("self-heal-deamon")
            .unwrap_err()
            .0
            .contains("cluster.self-heal-daemon?")
    );
    assert!(
        find("performance.cache-size")
            .unwrap_err()
            .0
            .contains("set help")
    );
    assert!(
        find(&"x".repeat(10_000))
            .unwrap_err()
            .0
            .contains("set help")
    );
}

#[test]
fn values_are_stored_as_typed_except_for_keywords() {
    for (key, typed, stored) in [
        ("brick.readdir-memory", "128Mb", "128Mb"),
        ("brick.readdir-memory", "1.5GB\r", "1.5GB"),
        ("cluster.rebal-min-file-size", "1TB", "1TB"),
        ("client.io-timeout", "30s", "30s"),
        ("client.io-timeout", "2MIN", "2MIN"),
        ("storage.reserve", "5 %", "5 %"),
        ("features.scrub-freq", "Weekly", "weekly"),
        ("auth.allow", "ALL", "*"),
        ("performance.cache-size", "1GB", "1GB"),
    ] {
        let entry = assign(&key.to_uppercase(), typed).unwrap().entry;
        assert_eq!(entry, Some((key.to_owned(), stored.to_owned())));
    }
}

#[test]
fn options_of_glusterfs_are_never_ignored_silently() {
    let note = |key, text| assign(key, text).unwrap().note.unwrap_or_default();
    assert!(note("performance.io-cache", "off").contains("has no effect"));
    assert!(note("cluster.quorum-type", "auto").contains("witness"));
    assert!(note("group", "virt").contains("does not shard"));
    assert_eq!(note("nfs.disable", "true"), "");
    for (key, text, reason) in [
        ("nfs.disable", "off", "always on"),
        ("client.ssl", "on", "pool secure"),
        ("features.worm", "on", "the mount option"),
        ("features.trash", "on", "no trash"),
        (
            "performance.writebehind",
            "on",
            "Did you mean performance.write-behind?",
        ),
        ("user.a b", "c", "does not exist"),
        ("user.note", "a\nb", "printable"),
        ("group", "nope", "use virt"),
    ] {
        let message = assign(key, text).unwrap_err().0;
        assert!(message.contains(reason), "{key}: {message}");
    }
}
