//! Geo-replication over TLS and through a real kernel. The simulator combines it with faults and other features.

mod old_site;

use std::cell::RefCell;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tests::cluster::{Cluster, Mount, program, run, wait_until};
use tests::manual;

use crate::snapshots::DESCRIBE;

const WITHIN: Duration = Duration::from_secs(120);
const SITES: [&str; 2] = ["paris", "oslo"];

/// Two pools of one host each, as in the manual.
pub struct Sites {
    mounts: RefCell<Vec<Mount>>,
    pub cluster: Cluster,
}

impl Sites {
    pub fn start() -> Sites {
        let cluster = Cluster::new(&SITES);
        let mounts = Vec::from_iter(SITES.iter().zip([2, 3]).map(|(name, sets)| {
            let host = cluster.host(name);
            let bricks =
                Vec::from_iter((0..sets).map(|it| host.brick_spec(&format!("bricks/{it}"))))
                    .join(" ");
            host.start_brickd();
            [&format!("create v01 {bricks} force"), "start v01"]
                .iter()
                .for_each(|it| _ = host.mortar(&format!("volume {it}")).ok());
            host.mount(&format!("{name}:/v01"), "")
        }));
        Sites {
            mounts: mounts.into(),
            cluster,
        }
    }

    /// Runs `script` at `site`, with its mount in the place of `/mnt`.
    #[track_caller]
    pub fn shell(&self, site: &str, script: &str) -> String {
        let script = script.replace(
            "/mnt",
            self.mounts
                .borrow()
                .iter()
                .rev()
                .nth(usize::from(site == SITES[0]))
                .unwrap()
                .path()
                .to_str()
                .unwrap(),
        );
        let script = format!(
            "mortar() {{ {} --mode=script \"$@\"; }}; {script}",
            program("mortar").display()
        );
        run(
            self.cluster
                .host(site)
                .script(&self.cluster.scratch_dir("work"), &script),
            WITHIN,
        )
        .ok()
    }

    /// Runs the commands in a section of the manual, and returns the output of the last.
    #[track_caller]
    pub fn follow(&self, heading: &str) -> String {
        self.cluster.reset_watchdog();
        let section = include_str!("../../../docs/use/geo-replication.md")
            .split("\n## ")
            .find(|it| it.starts_with(heading))
            .unwrap();
        manual::steps(section)
            .iter()
            .fold(None, |output: Option<String>, step| {
                let line = step.command.replace("/mnt/v01", "/mnt");
                let line = line.replace("TOKEN", output.unwrap_or_default().trim());
                Some(self.shell(step.prompt, &line))
            })
            .unwrap()
    }

    /// Secures both pools, and starts the session as the manual says.
    #[track_caller]
    pub fn set_up(&self) {
        SITES
            .iter()
            .for_each(|it| _ = self.shell(it, "mortar pool secure"));
        self.follow("Set-up");
    }

    /// Kills all processes of the first site, runs `meanwhile`, and starts Mortar there again.
    pub fn while_lost(&self, meanwhile: impl FnOnce()) {
        let host = self.cluster.host(SITES[0]);
        host.kill_brickd();
        let processes = host.processes();
        let far = self.mounts.borrow_mut().pop().unwrap();
        self.mounts
            .replace(vec![far])
            .into_iter()
            .for_each(Mount::kill);
        processes
            .iter()
            .flat_map(|it| Pid::from_raw(*it as i32))
            .for_each(|it| _ = kill_process(it, Signal::KILL));
        meanwhile();
        host.start_brickd();
        self.mounts
            .borrow_mut()
            .insert(0, host.mount("paris:/v01", ""));
    }

    /// After a restart, a link count may be too high until the deferred unlinks resume.
    #[track_caller]
    pub fn assert_equal(&self) {
        wait_until(WITHIN, "the sites are equal", || {
            let [near, far] = SITES.map(|it| self.shell(it, &format!("cd /mnt; {DESCRIBE}")));
            println!(
                "first difference: {:?}",
                near.lines().zip(far.lines()).find(|it| it.0 != it.1)
            );
            near == far
        });
    }

    fn geo(&self, site: &str, words: &str) -> tests::cluster::CommandOutput {
        self.cluster
            .mortar(site, &format!("volume geo-replication v01 {words}"))
    }
}

#[test(guarantee, long)]
fn the_manual_leads_through_a_drill_a_disaster_and_back() {
    let sites = Sites::start();
    sites.shell("paris", "cd /mnt; mkdir -p d/sub q; mortar volume quota v01 enable; mortar volume quota v01 limit-usage /q 1MB; \
         head -c 900K /dev/zero >q/zeros; cd d; seq 199999 >sub/long; ln sub/long link; ln -s sub/long symlink; \
         mkfifo fifo; truncate -s 20M sparse; echo end >>sparse; touch $(seq 1500); chown 7 1; chmod 4755 1");
    let link = |site: usize| sites.mounts.borrow()[site].join("d/link");
    rustix::fs::setxattr(link(0), "user.a", b"value", rustix::fs::XattrFlags::empty()).unwrap();
    sites.set_up();
    ["Reading the secondary", "A drill"]
        .iter()
        .for_each(|it| _ = sites.follow(it));
    sites.assert_equal();
    assert_eq!(
        rustix::fs::getxattr(link(1), "user.a", &mut [0; 8][..]),
        Ok(5)
    );
    assert!(
        sites
            .geo("paris", "status --xml")
            .ok()
            .contains("<status>Active</status>")
    );
    assert!(
        sites
            .cluster
            .mount("oslo", "oslo:/v01/d/sub", "")
            .join("long")
            .exists()
    );
    sites.geo("paris", "config interval 1h").ok();
    sites.shell(
        "paris",
        "echo unsent >/mnt/unsent; rm -r /mnt/d/sub /mnt/d/1",
    );
    sites.while_lost(|| {
        assert!(
            sites
                .geo("oslo", "promote")
                .refused()
                .contains("add 'force'")
        );
        sites.follow("A disaster");
        assert!(
            sites
                .shell(
                    "oslo",
                    "cd /mnt; mv d/sub .; echo new >>d/link; cp d/link q 2>&1 || :"
                )
                .contains("quota")
        );
    });
    let kept = sites.follow("The way back");
    assert_eq!(
        sites.shell("paris", &format!("cat /mnt/.snaps/{}/unsent", kept.trim())),
        "unsent\n"
    );
    sites.shell("oslo", "echo last >/mnt/last");
    sites.follow("A planned switch");
    // One name in a large directory costs no listing.
    sites.shell(
        "paris",
        "mv /mnt/d/2 /mnt/d/3; mortar volume geo-replication v01 config checkpoint now --wait",
    );
    let status: serde_json::Value =
        serde_json::from_str(&sites.geo("oslo", "status --json").ok()).unwrap();
    assert!(
        status["sessions"][0]["last_round"]["bytes"]
            .as_u64()
            .unwrap()
            < 4_000,
        "{status}"
    );
    sites.assert_equal();
    sites.shell("paris", "rm /mnt/last; mortar volume check v01");
    sites.cluster.host("oslo").stop_brickd();
    let salvage = format!(
        "mortar salvage {}/* copy 2>&1; cat copy/last",
        sites.cluster.host("oslo").brick("bricks").display()
    );
    assert!(sites.shell("oslo", &salvage).contains("is a secondary"));
}

#[test]
fn wrong_tokens_get_one_clear_message() {
    let sites = Sites::start();
    assert!(
        sites
            .geo("oslo", "accept paris::v01")
            .refused()
            .contains("plaintext")
    );
    sites.shell("paris", "echo one >/mnt/file");
    sites.set_up();
    let [revoked, token] = [(); 2].map(|()| sites.geo("oslo", "accept paris::v01 force").ok());
    let wait_for = |site, text| {
        wait_until(WITHIN, text, || {
            sites.geo(site, "status").ok().contains(text)
        })
    };
    wait_for("paris", "its token was revoked");
    let create = |other: &str, token: &str| {
        sites.geo(
            "paris",
            &format!("{other} create --token {} force", token.trim()),
        )
    };
    for (other, token, message) in [
        ("oslo::v01", &*revoked, "was revoked"),
        ("oslo::v01", &token[..40], "not valid"),
        ("oslo::v02", &token, "other volumes"),
        ("paris::v01", &token, "not from the pool"),
    ] {
        assert!(
            create(other, token).refused().contains(message),
            "{message}"
        );
    }
    create("oslo::v01", &token).ok();
    sites.shell("paris", "echo two >/mnt/file; mortar pool rotate-ca; mortar volume geo-replication v01 config checkpoint now --wait");
    sites.assert_equal();
    assert!(
        create("oslo::v01", &token)
            .refused()
            .contains("was revoked"),
        "a token works only once"
    );
    let oslo = sites.cluster.host("oslo");
    let volume = oslo.view().unwrap().volumes.remove("v01").unwrap();
    // A peer of the secondary knows the session's id, but has no key of the primary.
    let call = mortar_proto::control::GeoCall {
        volume_id: Vec::new(),
        volume: "v01".to_owned(),
        session: volume.geo_sessions()[0].id,
    };
    let denial = oslo.in_network(|| {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(async {
                let channel = oslo
                    .dialer()
                    .lazy_channel(&format!("http://{}:24017", oslo.address).parse().unwrap());
                mortar_proto::control::geo_client::GeoClient::new(channel)
                    .describe(call)
                    .await
                    .unwrap_err()
            })
    });
    assert_eq!(denial.code(), tonic::Code::PermissionDenied);
    sites.geo("paris", "delete force").ok();
    wait_for("oslo", "was deleted");
    // A new primary may be a blank one.
    let (brick, token) = (
        sites.cluster.host("paris").brick_spec("blank"),
        sites.geo("oslo", "accept paris::v02 force").ok(),
    );
    let blank = |words: &str| {
        sites.cluster.mortar(
            "paris",
            &format!("volume geo-replication v02 oslo::v01 {words}"),
        )
    };
    sites.shell(
        "paris",
        &format!("mortar volume create v02 {brick} force; mortar volume start v02"),
    );
    blank(&format!("create --token {}", token.trim())).ok();
    blank("start").ok();
    wait_for("oslo", "no sound snapshot in common");
    assert!(blank("accept force").refused().contains("is the primary"));
    sites.assert_equal();
}

#[test]
fn a_site_does_not_take_itself_for_the_other() {
    let sites = Sites::start();
    let token = sites.geo("oslo", "accept paris::v01 force").ok();
    sites
        .geo(
            "paris",
            &format!("oslo::v01 create --token {} force", token.trim()),
        )
        .ok();
    sites.geo("paris", "start").ok();
    sites.cluster.host("oslo").stop_brickd();
    sites.shell(
        "paris",
        "ip address add $(getent ahostsv4 oslo | head -1 | cut -d' ' -f1)/32 dev lo",
    );
    wait_until(WITHIN, "the site refuses its own call", || {
        let status = sites.geo("paris", "status").ok();
        assert!(!status.contains("both volumes"), "{status}");
        status.contains("leads to another volume")
    });
}

#[test]
fn a_client_has_its_rights_at_both_sites_before_a_drill() {
    let cluster = Cluster::new(&["paris", "oslo", "web"]);
    for site in SITES {
        let host = cluster.host(site);
        host.start_brickd();
        let create = format!("volume create v01 {} force", host.brick_spec("brick"));
        [&create, "volume start v01", "pool secure"]
            .iter()
            .for_each(|it| _ = host.mortar(it).ok());
    }
    let ([paris, oslo], web) = (SITES.map(|it| cluster.host(it)), cluster.host("web"));
    let whole = paris.mount("paris:/v01", "");
    std::fs::create_dir(whole.join("www")).unwrap();
    let token = oslo
        .mortar("volume geo-replication v01 accept paris::v01")
        .ok();
    for words in [
        "quota v01 enable",
        "quota v01 limit-usage /www 1GB",
        &format!(
            "geo-replication v01 oslo:v01 create --token {}",
            token.trim()
        ),
        "geo-replication v01 start",
    ] {
        paris.mortar(&format!("volume {words}")).ok();
    }
    paris
        .mortar(&format!(
            "client add web {} v01/www=read-write",
            web.token()
        ))
        .ok();
    let home = web.mount("paris:/v01/www", "");
    std::fs::write(home.join("page"), "one").unwrap();
    paris
        .mortar("volume geo-replication v01 config checkpoint now --wait")
        .ok();
    oslo.mortar(&format!(
        "client add web {} v01/www=read-write",
        web.token()
    ))
    .ok();
    assert!(
        oslo.mortar("client list")
            .ok()
            .contains("v01/www=read-write")
    );

    oslo.mortar("volume geo-replication v01 promote force").ok();
    let standby = web.mount("oslo:/v01/www", "");
    assert_eq!(std::fs::read(standby.join("page")).unwrap(), b"one");
    let script = format!("{} --restart --all", program("mount-mortar").display());
    run(web.script(&cluster.scratch_dir("work"), &script), WITHIN).ok();
    [home, standby]
        .iter()
        .for_each(|it| std::fs::write(it.join("page"), "two").unwrap());
}
