//! Tests of the output of `volume status`, `rebalance`, `heal` and `check`.

use mortar_proto::control::{
    BrickHeal, BrickState, CheckFinding, CheckedBrick, ClientState, CopyRole, Done, HealEntry,
    Relocations, VolumeCheckReply, VolumeHealReply, VolumeStatusReply,
};
use mortar_proto::registry::{Rebalance, RebalanceStatus};
use serde_json::json;

use crate::fixture::MockBrickd;
use crate::samples::{json_of, peer, volume, volume_of_two_sets};

fn status_reply() -> VolumeStatusReply {
    let up = BrickState {
        id: 11,
        host: "gfs01".to_owned(),
        path: "/data/gv0".to_owned(),
        port: 24017,
        online: true,
        pid: 1234,
        role: CopyRole::CopyPrimary.into(),
        file_system: "ext4".to_owned(),
        device: "/dev/sdb1".to_owned(),
        mount_options: "rw,relatime".to_owned(),
        inode_bytes: 256,
        bytes_free: 3 << 29,
        bytes_total: 10 << 30,
        inodes: 1000,
        inodes_free: 900,
        clients: vec![ClientState {
            host: "10.0.0.9".to_owned(),
            pid: 77,
            mount_point: "/mnt".to_owned(),
            bytes_read: 5,
            bytes_written: 6,
            session: 1,
            release: "0.2.0".to_owned(),
            level: 4,
            ..ClientState::default()
        }],
        ..Default::default()
    };
    let down = BrickState {
        id: 12,
        host: "gfs02".to_owned(),
        path: "/data/gv0".to_owned(),
        detail: "gfs02 does not respond".to_owned(),
        ..Default::default()
    };
    let volume = Some(volume("gv0"));
    VolumeStatusReply {
        volume,
        bricks: vec![up, down],
        problem: None,
        ..Default::default()
    }
}

#[test]
fn volume_status_table() {
    let fake = MockBrickd::start(|script| script.status = status_reply());
    let dashes = "-".repeat(78);
    let expected = format!(
        "Status of volume: gv0\n\
         Mortar process                              TCP Port  RDMA Port  Online  Pid\n\
         {dashes}\n\
         Brick gfs01:/data/gv0                       24017     0          Y       1234 \n\
         Brick gfs02:/data/gv0                       N/A       N/A        N       N/A  \n\
         Self-heal Daemon on gfs01                   N/A       N/A        Y       1234 \n\
         Self-heal Daemon on gfs02                   N/A       N/A        N       N/A  \n \n\
         Note: gfs02:/data/gv0: gfs02 does not respond\n \n\
         Task Status of Volume gv0\n\
         {dashes}\n\
         There are no active volume tasks\n \n"
    );
    assert_eq!(fake.run("volume status gv0").ok(), expected);
    assert_eq!(fake.run("volume status").ok(), expected);
    let json = json_of(&fake.run("--json volume status gv0"));
    let bricks = &json["volumes"][0]["bricks"];
    assert_eq!(
        (&bricks[0]["role"], &bricks[0]["online"]),
        (&json!("primary"), &json!(true))
    );
    assert_eq!(bricks[1]["detail"], "gfs02 does not respond");
}

#[test]
fn volume_status_detail_and_clients() {
    let fake = MockBrickd::start(|script| script.status = status_reply());
    let detail = fake.run("volume status gv0 detail").ok();
    for line in [
        "Brick                : Brick gfs01:/data/gv0",
        "TCP Port             : 24017",
        "Online               : Y",
        "File System          : ext4",
        "Disk Space Free      : 1.5GB",
        "Total Disk Space     : 10.0GB",
        "Free Inodes          : 900",
        "Note                 : gfs02 does not respond",
    ] {
        assert!(
            detail.lines().any(|of_text| of_text.trim_end() == line),
            "{line}\n{detail}"
        );
    }
    let clients = fake.run("volume status gv0 clients").ok();
    assert!(
        clients.starts_with("Client connections for volume gv0\n"),
        "{clients}"
    );
    assert!(
        clients.contains("Brick : gfs01:/data/gv0\nClients connected : 1\n"),
        "{clients}"
    );
    assert!(clients.contains("10.0.0.9:77 "), "{clients}");
}

#[test]
fn volume_rebalance_reports_migration_progress() {
    let moved = Relocations {
        files: 12,
        bytes: 3 << 29,
        skipped: 1,
        detail: "migrating files to replica set 1".to_owned(),
        is_done: false,
        bytes_left: 3 << 28,
        bytes_per_s: 1 << 20,
        run_id: 0,
    };
    let reply = |status: RebalanceStatus| {
        let mut reply = status_reply();
        reply.bricks[0].relocations = Some(moved.clone());
        reply.volume.as_mut().unwrap().rebalance = Some(Rebalance {
            status: status.into(),
            ..Rebalance::default()
        });
        reply
    };
    let fake = MockBrickd::start(|script| script.status = reply(RebalanceStatus::RebalanceRuns));
    let output = fake.run("volume rebalance gv0 status").ok();
    let row: Vec<&str> = output.lines().nth(2).unwrap().split_whitespace().collect();
    let expected = "gfs01 12 1.5GB 1 in progress 1.0MB/s 0:12:48";
    assert_eq!(row.join(" "), expected, "{output}");
    assert!(output.contains("gfs01:/data/gv0: migrating files to replica set 1\n"));
    let json = json_of(&fake.run("--json volume rebalance gv0 status"));
    assert_eq!(json["sets"][0]["files"], 12);
    let tasks = fake.run("volume status gv0").ok();
    assert!(
        tasks.contains("Task                 : Rebalance\n"),
        "{tasks}"
    );
    let fake = MockBrickd::start(|script| script.status = reply(RebalanceStatus::RebalancePaused));
    // `--watch` exits immediately when the rebalance is paused.
    let output = fake.run("volume rebalance gv0 status --watch").ok();
    assert!(output.contains("paused"), "{output}");
    let output = fake.run("volume rebalance gv0 start --watch").failed();
    assert!(output.contains("is only valid with 'status'"), "{output}");

    let fake = MockBrickd::start(|script| script.status = status_reply());
    let output = fake.run("volume rebalance gv0 status").failed();
    assert!(
        output.contains("Rebalance not started for volume gv0."),
        "{output}"
    );
    let output = fake.run("volume rebalance gv0 now").failed();
    assert!(output.contains("|status|pause|stop}"), "{output}");
    for action in ["start", "start force", "fix-layout start"] {
        let output = fake.run(&format!("volume rebalance gv0 {action}")).ok();
        assert!(output.contains("success"), "{output}");
    }
}

#[test]
fn rebalance_is_completed_only_when_every_set_has_completed_this_run() {
    let status_with = |run_id: Option<u64>| {
        let fake = MockBrickd::start(|script| {
            script.status = status_reply();
            script.status.bricks[0].relocations = run_id.map(|run_id| Relocations {
                is_done: true,
                run_id,
                ..Relocations::default()
            });
            script.status.volume.as_mut().unwrap().rebalance = Some(Rebalance {
                id: 7,
                status: RebalanceStatus::RebalanceRuns.into(),
                ..Rebalance::default()
            });
        });
        fake.run("volume status gv0").ok()
    };
    assert!(status_with(Some(7)).contains(": completed"));
    for report in [Some(6), None] {
        assert!(status_with(report).contains(": in progress"), "{report:?}");
    }
}

#[test]
fn volume_status_of_a_stopped_or_nonexistent_volume() {
    for words in ["Volume gv0 is not started", "Volume gv0 does not exist"] {
        let fake = MockBrickd::start(|script| {
            script.status = VolumeStatusReply {
                problem: Some(Done {
                    failed: true,
                    message: words.to_owned(),
                }),
                ..Default::default()
            };
        });
        assert_eq!(fake.run("volume status gv0").failed(), format!("{words}\n"));
    }
}

#[test]
fn volume_check_reports_findings_and_exits_nonzero() {
    let clean = VolumeCheckReply {
        end: true,
        bricks: vec![CheckedBrick {
            host: "gfs01".to_owned(),
            path: "/data/gv0".to_owned(),
            objects: 7,
            bytes: 4096,
            set: 0,
        }],
        ..VolumeCheckReply::default()
    };
    let so_far = VolumeCheckReply::default();
    let fake = MockBrickd::start(|script| script.check = vec![so_far.clone(), clean.clone()]);
    let brick = "Brick gfs01:/data/gv0\nNumber of objects: 7\nNumber of bytes: 4096\n\n";
    assert_eq!(
        fake.run("volume check gv0").ok(),
        format!("{brick}volume check: gv0: success: nothing is wrong\n")
    );
    assert_eq!(json_of(&fake.run("--json v check gv0"))["ok"], true);

    let finding = |path: &str, brick: &str, what: &str| CheckFinding {
        path: path.to_owned(),
        brick: brick.to_owned(),
        what: what.to_owned(),
        ..CheckFinding::default()
    };
    let dirty = VolumeCheckReply {
        findings: vec![
            finding("/a\nb", "", "mode: 1 on x, 2 on y"),
            finding("", "gfs01:/data/gv0", "stale internal record: m"),
        ],
        total: 3,
        restless: 2,
        ..clean.clone()
    };
    let fake = MockBrickd::start(|script| script.check = vec![so_far.clone(), dirty.clone()]);
    let ran = fake.run("volume check gv0");
    assert_eq!((ran.code, ran.err.as_str()), (Some(1), ""));
    assert_eq!(
        ran.out,
        format!(
            "{brick}/a\\nb - mode: 1 on x, 2 on y\nBrick gfs01:/data/gv0 - stale internal \
             record: m\n... and 1 more\nNote: 2 objects changed during the check and could not be \
             verified\nvolume check: gv0: failed: 3 findings\n"
        )
    );
    let ran = fake.run("--json volume check gv0");
    let json: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
    assert_eq!((ran.code, &json["ok"]), (Some(1), &json!(false)));
    assert_eq!(json["findings"][1]["what"], "stale internal record: m");

    // The stream ends before the final result.
    let fake = MockBrickd::start(|script| script.check = vec![so_far.clone()]);
    let failed = fake.run("volume check gv0").failed();
    assert!(
        failed.contains("brickd ended the reply stream before"),
        "{failed}"
    );
}

fn heal_reply() -> VolumeHealReply {
    let entry = |path: &str, gfid: &str| HealEntry {
        path: path.to_owned(),
        gfid: gfid.to_owned(),
        ..Default::default()
    };
    let pending = BrickHeal {
        objects_healed: 0,
        unreadable: 0,
        closed: false,
        host: "gfs01".to_owned(),
        path: "/data/gv0".to_owned(),
        status: "Connected".to_owned(),
        entries: vec![
            HealEntry {
                why: "data changed".to_owned(),
                ..entry("/dir/file1", "")
            },
            HealEntry {
                split_brain: true,
                ..entry("", "6a0c5bd3-0000-0000-0000-000000000001")
            },
            HealEntry {
                healing: true,
                ..entry("/new\nline", "")
            },
        ],
        total: 5,
        split_brain: 1,
        healing: 1,
        bytes_pending: 4096,
        bytes_healed: 1024,
        seconds: 9,
        seconds_left: 3,
        not_in_sync: false,
        set: 0,
        differing: 0,
    };
    let down = BrickHeal {
        host: "gfs02".to_owned(),
        path: "/data/gv0".to_owned(),
        status: "Transport endpoint is not connected".to_owned(),
        ..Default::default()
    };
    VolumeHealReply {
        done: Some(Done::default()),
        bricks: vec![pending, down],
    }
}

#[test]
fn heal_info_summary_split_brain_and_count_reports() {
    let fake = MockBrickd::start(|script| script.heal = heal_reply());
    assert_eq!(
        fake.run("volume heal gv0 info").ok(),
        "Brick gfs01:/data/gv0\n\
         /dir/file1 - data changed\n\
         <gfid:6a0c5bd3-0000-0000-0000-000000000001> - Is in split-brain\n\
         /new\\nline - Possibly undergoing heal\n\
         ... and 2 more\n\
         Status: Connected\n\
         Number of entries: 5\n\
         Bytes to heal: 4096 (1024 healed, about 3 s left)\n\
         \n\
         Brick gfs02:/data/gv0\n\
         Status: Transport endpoint is not connected\n\
         Number of entries: -\n\n"
    );
    let summary = fake.run("volume heal gv0 info summary").ok();
    assert!(
        summary.contains(
            "Total Number of entries: 5\n\
             Number of entries in heal pending: 3\n\
             Number of entries in split-brain: 1\n\
             Number of entries possibly healing: 1\n"
        ),
        "{summary}"
    );
    let split = fake.run("volume heal gv0 info split-brain").ok();
    assert!(
        split.contains("Number of entries in split-brain: 1\n"),
        "{split}"
    );
    assert!(
        split.contains("Number of entries in split-brain: -\n"),
        "{split}"
    );
    let count = fake.run("volume heal gv0 statistics heal-count").ok();
    assert!(
        count.starts_with(
            "Gathering count of entries to be healed on volume gv0 has been successful \n\n\
             Brick gfs01:/data/gv0\nNumber of entries: 5\n"
        ),
        "{count}"
    );
    let json = json_of(&fake.run("--json volume heal gv0 info"));
    assert_eq!(
        (&json["bricks"][0]["total"], &json["bricks"][1]["total"]),
        (&json!(5), &json!(null))
    );
    assert_eq!(json["bricks"][0]["entries"][2]["path"], "/new\nline");
}

#[test]
fn heal_is_launched_and_enabled() {
    let fake = MockBrickd::start(|script| script.heal = VolumeHealReply::default());
    for (words, kind) in [("", "index self heal"), (" full", "full self heal")] {
        assert_eq!(
            fake.run(&format!("volume heal gv0{words}")).ok(),
            format!(
                "Launching heal operation to perform {kind} on volume gv0 has been successful \n\
                 Use heal info commands to check status.\n"
            )
        );
    }
    let on = fake.run("volume heal gv0 enable").ok();
    assert_eq!(on, "Enable heal on volume gv0 has been successful \n");
    let fake = MockBrickd::start(|script| {
        let message = "Self-heal-daemon is disabled. Heal will not be triggered on volume gv0";
        script.heal.done = Some(Done {
            failed: true,
            message: message.to_owned(),
        });
    });
    assert!(
        fake.run("volume heal gv0")
            .failed()
            .contains("unsuccessful:\nSelf-heal-daemon is")
    );
    let info = fake.run("volume heal gv0 info").failed();
    assert!(
        info.starts_with("volume heal: gv0: failed: Self-heal-daemon"),
        "{info}"
    );
}

/// For a volume with two replica sets, text output has a heading before each set, and JSON gives
/// each brick's set.
#[test]
fn reports_label_replica_sets_when_there_are_several() {
    let fake = MockBrickd::start(|script| {
        let volume = volume_of_two_sets("gv0");
        script.view.peers = [(1, peer(1, "gfs01")), (2, peer(2, "gfs02"))].into();
        let hosts = ["gfs01", "gfs02", "gfs01", "gfs02"];
        let bricks = || volume.bricks.iter().zip(hosts).zip([0, 0, 1, 1]);
        script.status.bricks = bricks()
            .map(|((brick, host), _)| BrickState {
                id: brick.id,
                host: host.to_owned(),
                path: brick.path.clone(),
                ..Default::default()
            })
            .collect();
        script.heal.bricks = bricks()
            .map(|((brick, host), set)| BrickHeal {
                host: host.to_owned(),
                path: brick.path.clone(),
                set,
                ..Default::default()
            })
            .collect();
        script.check = vec![VolumeCheckReply {
            end: true,
            bricks: bricks()
                .map(|((brick, host), set)| CheckedBrick {
                    host: host.to_owned(),
                    path: brick.path.clone(),
                    set,
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        }];
        script.status.volume = Some(volume.clone());
        script.view.volumes = [("gv0".to_owned(), volume.clone())].into();
    });
    for words in [
        "volume info gv0",
        "volume status gv0",
        "volume status gv0 detail",
        "volume status gv0 clients",
        "volume heal gv0 info",
        "volume heal gv0 info summary",
        "volume check gv0",
    ] {
        let text = fake.run(words).ok();
        let line_of = |word: &str| {
            let mut lines = text.lines();
            let found = lines.position(|line| line.contains(word));
            found.unwrap_or_else(|| panic!("{words}: no {word:?} in\n{text}"))
        };
        let order = [
            "Replica set 0:",
            "gfs01:/data/gv0",
            "gfs02:/data/gv0",
            "Replica set 1:",
            "gfs01:/more",
            "gfs02:/more",
        ];
        assert!(order.map(line_of).is_sorted(), "{words}:\n{text}");
        assert_eq!(text.matches("Replica set").count(), 2, "{words}:\n{text}");

        let json = json_of(&fake.run(&format!("--json {words}")));
        let bricks = match &json["volumes"][0]["bricks"] {
            serde_json::Value::Null => &json["bricks"],
            bricks => bricks,
        };
        let sets = (0..4).map(|at| bricks[at]["set"].clone());
        assert_eq!(sets.collect::<Vec<_>>(), [0, 0, 1, 1], "{words}: {json}");
    }
}
