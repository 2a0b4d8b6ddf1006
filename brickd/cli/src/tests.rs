//! In-process tests of argument parsing: accepted input, rejected input and error messages.

use clap::{CommandFactory, Parser};
use mortar_proto::control::{HealAction, RemoveBrickStep, ResetBrickStep};

use super::grammar::{Cli, Command, Mode, VolumeCommand};
use super::keywords::{self, Force, RemoveBrick, StatusView};
use super::{Failure, gluster, local_commands};
use mortar_admin_client::host_and_port;

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn parse(line: &str) -> Cli {
    Cli::try_parse_from(line.split_whitespace()).unwrap_or_else(|error| panic!("{line}: {error}"))
}

fn error_message<T: std::fmt::Debug>(result: Result<T, Failure>) -> String {
    result.unwrap_err().0
}

#[test]
fn clap_definition_is_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn unambiguous_command_prefixes_are_accepted() {
    let Command::Volume(VolumeCommand::Info { name }) = parse("mortar v i gv0").command else {
        panic!("not volume info")
    };
    assert_eq!(name.as_deref(), Some("gv0"));
    assert!(matches!(
        parse("mortar vol li").command,
        Command::Volume(VolumeCommand::List)
    ));
    for ambiguous in ["mortar p status", "mortar volume st v"] {
        assert!(
            Cli::try_parse_from(ambiguous.split_whitespace()).is_err(),
            "{ambiguous}"
        );
    }
}

#[test]
fn global_flags_are_accepted_in_any_position() {
    for line in [
        "mortar --mode=script --json --host h:1 --timeout 7 volume stop v",
        "mortar volume stop v --mode=script --json --host h:1 --timeout 7",
    ] {
        let global = parse(line).global;
        assert_eq!(
            (global.mode, global.json, global.timeout),
            (Some(Mode::Script), true, 7)
        );
        assert_eq!(global.host.as_deref(), Some("h:1"));
    }
    assert!(Cli::try_parse_from(["mortar", "--timeout", "0", "volume", "list"]).is_err());
}

#[test]
fn create_accepts_gluster_keywords() {
    let request =
        keywords::create("v01", &words("replica 2 transport tcp a:/b// b:/b force")).unwrap();
    assert_eq!(
        (request.replica, request.transport.as_str(), request.force),
        (2, "tcp", true)
    );
    assert_eq!(request.bricks, ["a:/b", "b:/b"]);
    let request = keywords::create("v", &words("a:/b")).unwrap();
    assert_eq!((request.replica, request.force), (1, false));
}

#[test]
fn create_rejects_invalid_arguments_with_a_reason() {
    for (line, part) in [
        ("replica", "'replica' takes a value"),
        (
            "replica two a:/b",
            "replica count must be a number, not 'two'",
        ),
        ("replica 0 a:/b", "replica count must be between 1 and 3"),
        (
            "replica 4 a:/b b:/b c:/b d:/b",
            "replica count must be between 1 and 3",
        ),
        (
            "replica 2 a:/b",
            "number of bricks is not a multiple of replica count",
        ),
        (
            "replica 2 a:/b b:/b c:/b",
            "number of bricks is not a multiple of replica count",
        ),
        ("replica 2 a:/b a:/b/", "Found duplicate exports a:/b"),
        (
            "replica 2 a:b b:/b",
            "Wrong brick type: a:b, use <HOSTNAME>:<export-dir-abs-path>",
        ),
        (
            "transport rdma a:/b",
            "incorrect transport protocol specified",
        ),
        ("disperse 3 a:/b b:/b c:/b", "do not exist"),
        ("force", "no bricks given"),
        ("replica 1 sets 0", "must be 1 or more"),
        ("sets 2 h:/a", "leave out 'sets'"),
    ] {
        let message = error_message(keywords::create("v", &words(line)));
        assert!(message.contains(part), "{line}: {message}");
    }
    for name in ["", "a/b", "..", "a\nb", &"v".repeat(300), "all"] {
        assert!(keywords::create(name, &words("a:/b")).is_err(), "{name:?}");
    }
}

#[test]
fn force_start_status_and_reset_keywords_are_parsed() {
    assert_eq!(keywords::force(&[]).unwrap(), Force::No);
    assert_eq!(keywords::force(&words("force")).unwrap(), Force::Yes);
    let message = error_message(keywords::force(&words("forse")));
    assert_eq!(
        message,
        "unrecognized word: forse (position 1); expected: force"
    );
    assert_eq!(keywords::start(&[]).unwrap(), (Force::No, None));
    let (force, brick) = keywords::start(&words("force a:/b")).unwrap();
    assert_eq!(
        (force, brick.unwrap().to_string()),
        (Force::Yes, "a:/b".to_owned())
    );
    assert!(keywords::start(&words("a:/b")).is_err());

    assert_eq!(
        keywords::status(&[]).unwrap(),
        (None, None, StatusView::Table)
    );
    assert_eq!(
        keywords::status(&words("all detail")).unwrap(),
        (None, None, StatusView::Detail)
    );
    assert_eq!(
        keywords::status(&words("v clients")).unwrap(),
        (Some("v"), None, StatusView::Clients)
    );
    assert_eq!(
        keywords::status(&words("detail")).unwrap(),
        (None, None, StatusView::Detail)
    );
    assert!(error_message(keywords::status(&words("v mem"))).contains("detail, clients"));

    assert_eq!(
        keywords::reset(&words("force")).unwrap(),
        Vec::<String>::new()
    );
    assert_eq!(keywords::reset(&words("k force")).unwrap(), ["k"]);
}

#[test]
fn heal_accepts_gluster_keywords() {
    for (line, action) in [
        ("", HealAction::HealLaunch),
        ("full", HealAction::HealFull),
        ("enable", HealAction::HealEnable),
        ("disable", HealAction::HealDisable),
        ("info", HealAction::HealInfo),
        ("info summary", HealAction::HealInfoSummary),
        ("info split-brain", HealAction::HealInfoSplitBrain),
        ("statistics heal-count", HealAction::HealCount),
    ] {
        assert_eq!(
            keywords::heal(&words(line)).unwrap().action(),
            action,
            "{line}"
        );
    }
    let message = error_message(keywords::heal(&words("info summery")));
    assert!(
        message.starts_with("unrecognized word: summery (position 2)"),
        "{message}"
    );
    assert!(error_message(keywords::heal(&words("statistics"))).contains("heal-count"));
}

#[test]
fn hosts_without_a_port_get_the_default_port() {
    for (host, address) in [
        ("gfs01", "gfs01:24017"),
        ("gfs01:5", "gfs01:5"),
        ("10.0.0.1", "10.0.0.1:24017"),
        ("fd00::1", "[fd00::1]:24017"),
        ("[fd00::1]", "[fd00::1]:24017"),
        ("[fd00::1]:5", "[fd00::1]:5"),
    ] {
        assert_eq!(host_and_port(host), address);
    }
}

#[test]
fn every_command_has_a_manual_page() {
    let dir = tempfile::tempdir().unwrap();
    local_commands::man(dir.path()).unwrap();
    for page in [
        "mortar.1",
        "mortar-volume-create.1",
        "mortar-peer-probe.1",
        "mortar-brick-stop.1",
    ] {
        assert!(dir.path().join(page).is_file(), "{page}");
    }
    let page = std::fs::read_to_string(dir.path().join("mortar-volume-create.1")).unwrap();
    assert!(page.contains("replica"), "{page}");
}

#[test]
fn replace_brick_and_reset_brick_accept_gluster_keywords() {
    let (brick, with) = keywords::replace_brick(&words("a:/b// c:/d/ commit force")).unwrap();
    assert_eq!(
        (brick.to_string(), with.to_string()),
        ("a:/b".into(), "c:/d".into())
    );
    for line in [
        "",
        "a:/b",
        "a:/b c:/d",
        "a:/b c:/d commit",
        "a:/b c:/d start",
        "a:/b c:/d commit force force",
    ] {
        let message = error_message(keywords::replace_brick(&words(line)));
        assert!(message.contains("commit force"), "{line}: {message}");
    }
    assert!(
        error_message(keywords::replace_brick(&words("b c:/d commit force")))
            .contains("Wrong brick")
    );

    let start = keywords::reset_brick(&words("a:/b start")).unwrap();
    assert_eq!(start.step(), ResetBrickStep::ResetBrickStart);
    assert_eq!((start.brick.as_str(), start.with.as_str()), ("a:/b", ""));
    for (line, force) in [
        ("a:/b a:/b/ commit", false),
        ("a:/b a:/b commit force", true),
    ] {
        let commit = keywords::reset_brick(&words(line)).unwrap();
        assert_eq!(commit.step(), ResetBrickStep::ResetBrickCommit);
        assert_eq!((commit.with.as_str(), commit.force), ("a:/b", force));
    }
    for line in [
        "",
        "a:/b",
        "a:/b commit",
        "a:/b start force",
        "a:/b a:/b start",
    ] {
        let message = error_message(keywords::reset_brick(&words(line)));
        assert!(message.contains("'start'"), "{line}: {message}");
    }
}

#[test]
fn add_brick_and_remove_brick_accept_gluster_keywords() {
    let add = keywords::add_brick(&words("replica 3 a:/b// c:/d force")).unwrap();
    assert_eq!((add.replica, add.force), (3, true));
    assert_eq!(add.bricks, ["a:/b", "c:/d"]);
    let RemoveBrick::Change(remove) =
        keywords::remove_brick(&words("replica 1 a:/b force")).unwrap()
    else {
        panic!("not parsed as a change request")
    };
    assert_eq!(
        (remove.replica, &remove.bricks[..]),
        (1, &["a:/b".to_owned()][..])
    );
    let sets = keywords::add_brick(&words("a:/b c:/d")).unwrap();
    assert_eq!((sets.replica, sets.bricks.len()), (0, 2));
    let lost = keywords::remove_brick(&words("a:/b force")).unwrap();
    assert!(matches!(lost, RemoveBrick::Change(request) if request.replica == 0));
    for (line, part) in [
        ("replica x a:/b", "must be a number"),
        ("replica 2", "no bricks given"),
        ("replica 2 a:/b a:/b/", "duplicate exports"),
        ("replica 2 b", "Wrong brick"),
    ] {
        let message = error_message(keywords::add_brick(&words(line)));
        assert!(message.contains(part), "{line}: {message}");
        let message = error_message(keywords::remove_brick(&words(&format!("{line} force"))));
        assert!(message.contains(part), "{line}: {message}");
    }
    let message = error_message(keywords::remove_brick(&words("replica 1 a:/b")));
    assert!(
        message.contains("the last argument must be an action"),
        "{message}"
    );
    for (word, step) in [
        ("start", RemoveBrickStep::RemoveStart),
        ("stop", RemoveBrickStep::RemoveStop),
        ("commit", RemoveBrickStep::RemoveCommit),
    ] {
        let line = words(&format!("a:/b c:/d {word}"));
        let Ok(RemoveBrick::Change(change)) = keywords::remove_brick(&line) else {
            panic!("{word} was not parsed as a change request")
        };
        assert_eq!((change.step(), change.bricks.len()), (step, 2));
    }
    let status = keywords::remove_brick(&words("a:/b/ status")).unwrap();
    assert!(matches!(status, RemoveBrick::Status(bricks) if bricks[0].path == "/b"));
}

#[test]
fn unsupported_glusterfs_command_suggests_an_alternative() {
    for (line, part) in [
        ("volume top v open", "no command 'volume top': 'mortar top"),
        (
            "--mode=script vol inode-quota v enable",
            "also enables limit-objects",
        ),
        (
            "--timeout 5 volume statedump v",
            "no command 'volume statedump'",
        ),
        ("volume log v rotate", "SIGHUP"),
    ] {
        assert!(
            Cli::try_parse_from(["mortar"].into_iter().chain(line.split_whitespace())).is_err(),
            "{line} is a valid Mortar command"
        );
        let message = gluster::explain_unsupported(&words(line)).expect(line).0;
        assert!(message.contains(part), "{line}: {message}");
    }
    for line in [
        "",
        "volume",
        "volume infos",
        "peer top",
        "volume st v",
        "--json",
    ] {
        assert_eq!(gluster::explain_unsupported(&words(line)), None, "{line}");
    }
}

#[test]
fn carriage_return_is_removed_from_the_last_argument() {
    let last = |line: &str| {
        let arguments =
            super::without_trailing_cr(line.split(' ').map(std::ffi::OsString::from).collect());
        arguments.last().unwrap().to_str().unwrap().to_owned()
    };
    assert_eq!(last("mortar volume start v01\r"), "v01");
    assert_eq!(last("mortar volume start v01 \r"), "v01");
    assert_eq!(
        last("mortar volume heal v split-brain bigger-file /Icon\r"),
        "/Icon\r"
    );
    assert_eq!(last("mortar lock job -- printf \r"), "\r");
}

#[test]
fn backup_may_have_a_bom_and_a_wrong_file_is_refused_with_the_cause() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read = |text: String| {
        std::fs::write(&file, text).unwrap();
        super::registry::read_backup(file.path()).map(|it| it.0)
    };
    let view = mortar_proto::registry::View {
        pool: 7,
        peers: [(
            1,
            mortar_proto::registry::Peer {
                id: 1,
                ..Default::default()
            },
        )]
        .into(),
        ..Default::default()
    };
    let text = serde_json::to_string_pretty(&view).unwrap();
    assert_eq!(
        read(format!("\u{feff}{text}").replace('\n', "\r\n")),
        Ok(view)
    );
    let damaged = read(text.replace("\"pool\": 7,", "\"pool\": 7")).unwrap_err();
    assert!(
        damaged.contains("expected `,` or `}` at line 4"),
        "{damaged}"
    );
    let rounded = read(text.replace("\"id\": 1,", "\"id\": 2,")).unwrap_err();
    assert!(rounded.contains("rounded"), "{rounded}");
    std::fs::write(&file, b"\xff\xfe{\0").unwrap();
    let wide = super::registry::read_backup(file.path())
        .map(|it| it.0)
        .unwrap_err();
    assert!(wide.contains("UTF-16"), "{wide}");
    file.as_file().set_len(6 << 30).unwrap();
    let large = super::registry::read_backup(file.path())
        .map(|it| it.0)
        .unwrap_err();
    assert!(large.contains("larger than 256 MiB"), "{large}");
}
