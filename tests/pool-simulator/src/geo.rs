//! Replicates the volume to a second pool, which has faults of its own, over a link that fails.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use mortar_common::FsError;
use serde_json::Value;

use crate::checker::Excuse;
use crate::faults::{Fault, ServerFault, black_out, restore_bricks, wear_out};
use crate::kernel::{App, Failed, Mount};
use crate::os::network::{Cut, address_of, wait_for_packets, while_congested};
use crate::os::scheduler::{set_clock_error, sleep};
use crate::plan::{FAR_CLIENT, FAR_PEERS, Part, Plan};
use crate::pool::{Pool, eventually};
use crate::random::Random;
use crate::snapshots::{Image, OWN, READ_BYTES_MAX, assert_same, change};
use crate::world::World;

pub struct Secondary {
    pub pool: Pool,
    pub mount: Arc<Mount>,
}

pub fn cut_link() -> Cut {
    Cut::new(crate::plan::PEERS.into_iter().flat_map(|near| {
        FAR_PEERS
            .into_iter()
            .flat_map(move |far| [(near, far), (far, near)])
    }))
}

impl Pool {
    /// Repeats `volume geo-replication v WORDS` until it succeeds.
    pub fn geo(&self, words: &str) -> String {
        self.run(&format!("geo-replication v {words}"))
    }

    pub fn session(&self) -> Value {
        serde_json::from_str::<Value>(&self.geo("status --json")).unwrap()["sessions"][0].take()
    }

    /// Waits until the other site has all changes of this one.
    pub fn checkpoint(&self) {
        self.geo("config checkpoint now --wait");
    }

    pub fn mount(&self, path: &str) -> Result<Arc<Mount>, String> {
        self.mount_with(FAR_CLIENT, path, "")
    }

    pub fn mount_with(
        &self,
        host: crate::os::Host,
        path: &str,
        options: &str,
    ) -> Result<Arc<Mount>, String> {
        Mount::new(
            host,
            &format!(
                "{}:{path}",
                Vec::from_iter(self.joined().iter().map(|it| address_of(*it).to_string()))
                    .join(",")
            ),
            options,
        )
    }

    fn rounds(&self) -> Vec<String> {
        serde_json::from_value(self.session()["rounds"].take()).unwrap()
    }
}

/// Like [`crate::snapshots::image`], with mtimes and hard links. It leaves out the entries whose lookup fails with `dangling`.
pub fn exact_image(app: &App, top: &str, dangling: Option<FsError>) -> Result<Image, Failed> {
    let (mut image, mut first_names, mut pending) =
        (Image::new(), BTreeMap::new(), vec![String::new()]);
    while let Some(below) = pending.pop() {
        let path = format!("{top}{below}");
        let attrs = match app.stat(&path) {
            Err(failed) if Some(failed.error) == dangling && !below.is_empty() => continue,
            attrs => attrs?,
        };
        let content = match attrs.file_type() {
            libc::S_IFDIR => {
                let mut names = app.list(&path)?;
                names.sort();
                pending.extend(
                    names
                        .iter()
                        .map(|it| format!("{below}/{it}"))
                        .filter(|it| it != "/.split-brain"),
                );
                (0, 0)
            }
            libc::S_IFREG if attrs.size <= READ_BYTES_MAX => (
                attrs.size,
                BuildHasherDefault::<DefaultHasher>::new().hash_one(app.load(&path)?),
            ),
            _ => (attrs.size, 0),
        };
        // Mortar's own directories change the mtime of the root.
        let (first, mtime) = (
            first_names.entry(attrs.ino).or_insert(below.clone()),
            (!below.is_empty()).then_some(attrs.mtime),
        );
        image.insert(
            below,
            format!("{:o}, {content:?}, {mtime:?}, {first}", attrs.mode),
        );
    }
    Ok(image)
}

impl Secondary {
    pub fn create(primary: &Pool, plan: &Plan, random: &mut Random) -> Secondary {
        let pool = Pool::new(&FAR_PEERS, &FAR_PEERS);
        FAR_PEERS.iter().for_each(|_| pool.add_peer());
        let (sets, replicas) = match plan.has(&Part::UnreplicatedSecondary) {
            true => (3, 1),
            false => (random.pick(&[1, 2, 2, 3]), 2),
        };
        let bricks = Vec::from_iter((0..sets).map(|it| pool.new_set(it, replicas))).join(" ");
        pool.run(&format!("create v replica {replicas} {bricks} force"));
        if replicas == 1 || random.percent(50) {
            pool.run("set v cluster.placement file");
        }
        pool.run("start v");
        pool.wait_healed();
        let token = pool.geo(&format!("accept {}::v force", address_of(primary.hosts[0])));
        primary.geo(&format!(
            "{}::v create --token {token} force",
            address_of(FAR_PEERS[0])
        ));
        primary.geo("start force");
        Secondary {
            mount: pool.mount("/v").unwrap(),
            pool,
        }
    }

    pub fn app(&self) -> App {
        App::new(&self.mount)
    }

    /// Compares what the mount shows with the primary's snapshot of that round. Returns `None` if a fault or a new round interferes.
    fn compare(&self, primary: &Pool) -> Option<Image> {
        let own = self.pool.rounds().pop()?;
        let theirs = primary
            .rounds()
            .into_iter()
            .find(|it| it.split('-').nth(1) == own.split('-').nth(1))?;
        let [expected, stored] = [(primary, &theirs), (&self.pool, &own)].map(|(pool, name)| {
            pool.mount(&format!("/snaps/{name}/v"))
                .ok()
                .map(|it| App::new(&it))
        });
        let (expected, stored) = (expected?, stored?);
        let read = || exact_image(&expected, "", Some(FsError::Io)).ok();
        let (wanted, seen) = (read()?, exact_image(&stored, "", None).ok()?);
        // An eviction causes EIO too.
        (seen == wanted || read()? == wanted).then(|| assert_same(&own, &seen, &wanted))?;
        Some(wanted)
    }

    /// Asks for a round only when the last one has been compared.
    fn compare_each_round(&self, world: &World, random: &mut Random) {
        world.pool.checkpoint();
        let (first, mut compared) = (
            self.pool.rounds().len() - 1,
            std::collections::BTreeSet::new(),
        );
        loop {
            compared.insert(eventually("the mount shows a round of the primary", || {
                let round = self.pool.rounds().pop();
                let expected = self
                    .compare(&world.pool)
                    .ok_or("the round cannot be read")?;
                (exact_image(&self.app(), "", None).ok() == Some(expected))
                    .then_some(round)
                    .ok_or("the mount differs")
            }));
            sleep(random.millis(0..2_000));
            if world.is_past_faults() {
                break;
            }
            world.pool.checkpoint();
        }
        println!(
            "compared {} of {} rounds",
            compared.len(),
            self.pool.rounds().len() - first
        );
    }

    /// Waits until the mount shows `expected`.
    pub fn wait_for(&self, expected: &Image) {
        wait_for_image(&self.app(), expected);
    }

    pub fn end(&self, primary: &Pool) {
        if !primary.session().is_null() {
            primary.geo("delete force");
        }
    }

    fn disturb(&self, world: &World, random: &mut Random) {
        let (pool, host, longest) = (
            &self.pool,
            random.pick(&FAR_PEERS),
            random.pick(&[300, 3_000, 14_000]),
        );
        let (lasts, _excuse) = (
            random.millis(0..longest),
            world.checker.excuse(Excuse::Replacement),
        );
        let fault = Fault::draw(random.below(Fault::KINDS), random);
        tracing::info!("fault of the secondary: like {fault:?}, on {host:?} for {lasts:?}");
        match fault {
            Fault::Server(_, ServerFault::CutTo(other)) => {
                ServerFault::CutTo(FAR_PEERS[(host.0 + 1 + other.0 % 2) % 3]).run(pool, host, lasts)
            }
            Fault::Server(_, fault) => fault.run(pool, host, lasts),
            Fault::Blackout | Fault::KillClient(..) => black_out(pool, lasts),
            Fault::Restore(_) => restore_bricks(pool, host, lasts),
            Fault::BadBlocks(..) => wear_out(pool, host, lasts, random.fork()),
            Fault::Congestion(_) => while_congested(host, || sleep(lasts)),
            Fault::WrongClock(_, secs) => {
                set_clock_error(host, secs);
                sleep(lasts);
                set_clock_error(host, 0);
            }
            Fault::CutClient(_) | Fault::CutClientFrom(..) | Fault::FreezeClient(_) => {
                let _cut = cut_link();
                sleep(lasts);
            }
        }
        sleep(Duration::from_secs(1));
        pool.wait_healed();
    }

    /// Returns when a round writes to the disks, or after some seconds.
    pub fn wait_for_writes(&self, random: &mut Random) {
        let free = || FAR_PEERS.map(|it| crate::os::disk::Disk(it).free_bytes());
        let before = free();
        (0..4_000)
            .take_while(|_| free() == before)
            .for_each(|_| sleep(Duration::from_millis(1)));
        wait_for_packets(random.within(0..300), 0, Duration::from_millis(200));
    }
}

pub fn wait_for_image(app: &App, expected: &Image) {
    eventually("a mount shows the expected tree", || {
        let seen = exact_image(app, "", Some(FsError::NotFound)).map_err(|it| format!("{it:?}"))?;
        let differing = seen
            .keys()
            .chain(expected.keys())
            .find(|it| seen.get(*it) != expected.get(*it));
        differing.map_or(Ok(()), |it| {
            Err(format!(
                "{it} is {:?} instead of {:?}",
                seen.get(it),
                expected.get(it)
            ))
        })
    })
}

/// Runs while faults are injected.
pub fn run(world: &World, mut random: Random) {
    let secondary = world.secondary.as_ref().unwrap();
    // Rounds that follow each other at once expire before all can be compared.
    let is_continuous = random.percent(25);
    world.pool.geo(if is_continuous {
        "config interval 2"
    } else {
        "config interval 600"
    });
    let [mut faults, mut resizes] = [(); 2].map(|()| random.fork());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !world.is_past_faults() {
                sleep(faults.millis(0..8_000));
                secondary.wait_for_writes(&mut faults);
                secondary.disturb(world, &mut faults);
            }
        });
        scope.spawn(|| {
            while !world.is_past_faults() && resizes.percent(60) {
                sleep(resizes.millis(0..15_000));
                crate::maintenance::resize(world, (&secondary.pool, 2), &mut resizes);
                drop(secondary.pool.volume("rebalance v start force"));
            }
        });
        if !is_continuous {
            secondary.compare_each_round(world, &mut random);
        }
        while !world.is_past_faults() {
            sleep(random.millis(2_000..12_000));
            let is_compared = secondary.compare(&world.pool).is_some();
            tracing::info!(is_compared, "a round of the secondary");
        }
    });
}

/// Promotes the secondary in the middle of a round, writes at both sites, and switches back.
pub fn fail_over_and_back(world: &World, random: &mut Random) {
    let (secondary, [near, ..]) = (world.secondary.as_ref().unwrap(), world.apps());
    let churn = |app: &App, random: &mut Random| {
        drop(app.mkdir(OWN));
        (0..40).for_each(|_| drop(change(app, OWN, random)))
    };
    world.pool.geo("config interval 600");
    world.pool.checkpoint();
    churn(&near, random);
    world.pool.geo("config checkpoint now");
    secondary.wait_for_writes(random);
    let cut = cut_link();
    secondary.pool.geo("promote force");
    let last = eventually("the last round is compared", || {
        secondary.compare(&world.pool).ok_or(())
    });
    // A quarantine may appear at any time.
    let is_top = |it: &(String, String)| it.0.starts_with(crate::world::TOP);
    let read = |app: &App| {
        Image::from_iter(
            eventually("the tree can be read", || {
                exact_image(app, "", Some(FsError::NotFound))
            })
            .into_iter()
            .filter(is_top),
        )
    };
    assert_same(
        "the promoted volume",
        &read(&secondary.app()),
        &last.into_iter().filter(is_top).collect(),
    );
    churn(&near, random);
    churn(&secondary.app(), random);
    drop(cut);
    world.pool.geo("demote");
    secondary.pool.checkpoint();
    churn(&secondary.app(), random);
    let expected = read(&secondary.app());
    secondary.pool.geo("demote");
    world.pool.geo("promote");
    eventually("the mount is writable", || {
        near.open("/probe", libc::O_CREAT)
            .and_then(|_| near.remove("/probe"))
    });
    assert_same("the former primary", &read(&near), &expected);
}
