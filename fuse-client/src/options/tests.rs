//! Tests of the mount options.

use super::*;

fn read(arguments: &[&str]) -> Result<MountOptions, OptionError> {
    let line = CommandLine::try_parse_from([&["mount.mortar"], arguments].concat()).unwrap();
    MountOptions::from_command_line(&line)
}

#[test]
fn spec_yields_hosts_volume_and_subdirectory() {
    let options = read(&["gfs01,gfs02:/v01/a/b", "/mnt", "-o", "rw"]).unwrap();
    assert_eq!(options.hosts, ["gfs01", "gfs02"]);
    assert_eq!(options.volume, "v01");
    assert_eq!(options.subdir, [b"a", b"b"]);
    assert_eq!(options.port, DEFAULT_PORT);
    assert_eq!(read(&["h:v01", "/mnt"]).unwrap().volume, "v01");
    assert_eq!(
        read(&["[fd00::1]:/v01", "/mnt"]).unwrap().hosts,
        ["fd00::1"]
    );
    for wrong in ["h", ":/v01", "h:/", "h:/v01/..", "h:/a b"] {
        assert!(read(&[wrong, "/mnt"]).is_err(), "{wrong}");
    }
}

#[test]
fn parses_typical_fstab_options() {
    let options = read(&[
        "h:/v",
        "/mnt",
        "-o",
        "defaults,_netdev,nofail,backup-volfile-servers=b:c,ro,noatime,acl,x-systemd.after=y",
        "-o",
        "attribute-timeout=0.5,entry-timeout=0,log-level=WARNING,direct-io-mode=enable,port=9",
    ])
    .unwrap();
    assert_eq!(options.hosts, ["h", "b", "c"]);
    assert_eq!(options.flags, [KernelFlag::ReadOnly, KernelFlag::NoAtime]);
    assert_eq!(options.attribute_timeout, Duration::from_millis(500));
    assert_eq!(options.entry_timeout, Duration::ZERO);
    assert_eq!(options.log_level, "warn");
    assert_eq!(options.page_cache, PageCache::Bypassed);
    assert_eq!(options.port, 9);
    assert_eq!(options.fuse_loop, FuseLoop::Own);
    let options = read(&["h:/v", "/mnt", "-o", "fuse-loop=fuser"]).unwrap();
    assert_eq!(options.fuse_loop, FuseLoop::Fuser);
}

#[test]
fn parses_the_remount_options_that_mount_8_passes() {
    let list = "ro,relatime,remount,user_id=0,group_id=0,default_permissions,allow_other,\
                    max_read=1048576";
    let options = read(&["h:/v", "/mnt", "-o", list]).unwrap();
    assert_eq!(options.action, Action::Remount);
    assert_eq!(options.flags, [KernelFlag::ReadOnly]);
}

#[test]
fn invalid_options_are_rejected_with_a_message() {
    let refusal = |option: &str| {
        read(&["h:/v", "/mnt", "-o", option])
            .unwrap_err()
            .to_string()
    };
    assert!(refusal("frobnicate").contains("'frobnicate' is not known"));
    assert!(refusal("port=x").contains("not a number"));
    assert!(refusal("attribute-timeout=-1").contains("between"));
    assert!(refusal("transport=rdma").contains("use tcp"));
    assert!(refusal("fuse-loop=best").contains("use own or fuser"));
    assert!(refusal("cpu-latency=none").contains("expected low or any"));
    assert!(refusal("log-level=loud").contains("log level"));
    assert!(refusal("log-file=").contains("needs a value"));
    assert!(read(&["-s", "h:/v", "/mnt", "-o", "frobnicate"]).is_ok());
}

#[test]
fn values_are_read_as_people_type_them() {
    let list = "direct-io-mode=ENABLE,fuse-loop=Own,transport=TCP,io-timeout=1.5min,worm\r";
    let options = read(&["h:/v", "/mnt", "-o", list]).unwrap();
    assert_eq!(options.page_cache, PageCache::Bypassed);
    assert_eq!(options.io_timeout, Some(Duration::from_secs(90)));
    assert_eq!(options.write_policy, WritePolicy::Once);
}

#[test]
fn selinux_context_may_contain_commas() {
    let context = r#"context="system_u:object_r:container_file_t:s0:c1,c2""#;
    let list = format!("ro,{context},rootcontext=a:b:c:s0");
    let options = read(&["h:/v", "/mnt", "-o", &list]).unwrap();
    assert_eq!(options.contexts, [context, r#"rootcontext="a:b:c:s0""#]);
}

#[test]
fn options_that_would_change_behaviour_are_ignored_with_a_warning() {
    let warnings = |list| read(&["h:/v", "/mnt", "-o", list]).unwrap().warnings;
    assert!(warnings("acl,volfile-check,localtime-logging,enable-ino32").is_empty());
    assert!(warnings("aux-gfid-mount")[0].contains("no .gfid directory"));
    assert!(warnings("enable-ino32,fuse-loop=fuser")[0].contains("fuse-loop=own"));
}
