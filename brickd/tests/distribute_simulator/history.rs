//! One seeded history: clients, background work and faults, and the promises checked afterwards.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashSet};
use std::rc::Rc;

use mortar_common::Gfid;
use mortar_common::name::QUARANTINE_DIR;
use mortar_common::placement::{Mobility, SetIndex};
use mortar_proto::data::change::Step;
use mortar_proto::data::{DirEntry, FreeStep};

use super::client::Client;
use super::ledger::{Ledger, Totals};
use super::model::{Action, Kind, Node, Tree, split};
use super::restore::Backups;
use super::set::CLIENT_SESSIONS;
use super::workload::{move_directories, race, shuffle_names, verify};
use super::{Bug, Owner, Scheduler, World};
use brickd::brick::Store;
use brickd::distribute::core::generation;
use brickd::distribute::core::migration::{Batch, SMALL_FILE_BYTES, migrate};
use brickd::distribute::core::recovery::{IntentKind, begin_if_due, recover};
use brickd::distribute::core::selection::{self, Amount, Demand, Goal, Target};
use brickd::distribute::core::{LocalSet, quarantine, root_aliases};
use brickd::replica::clients::session_state::Reclaim;
use brickd::replica::primary::plan::fake_store::FakeStore;

/// Maximum length of a history. A longer one has a deadlock or a livelock.
pub(super) const HISTORY_MAX_MS: u64 = 400_000;

/// The kinds of history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Scenario {
    /// Each client has its own names, and every result must equal that of a local file system.
    Failovers,
    /// The same, while one set is emptied and removed.
    Drain,
    /// The same as the first, but all clients die at once. Their last actions must be all or nothing.
    KilledClients,
    /// The same, and some sets lose power too. Synced files must survive.
    PowerLoss,
    /// The same, but one set is lost for good. No other set may lose a file.
    LostSet,
    /// The same, but sets are restored from backups. Every object must have one owner.
    Restore,
    /// Nothing migrates. The sets settle, and then one is restored, whether or not it will be behind.
    /// Clients rename files beside its reconciliation.
    RestoreAfterRenames,
    /// All clients use the same names, and callers are killed. No file may lose its last name.
    Contention,
    /// The same, but they only move directories. None may be cut off from the root.
    DirectoryMoves,
}

impl Scenario {
    fn restores(self) -> bool {
        matches!(self, Scenario::Restore | Scenario::RestoreAfterRenames)
    }
}

pub(super) struct History {
    scheduler: Scheduler,
    scenario: Scenario,
    /// Whether directories migrate.
    moves_trees: bool,
    ledger: Rc<RefCell<Ledger>>,
    backups: Backups,
}

impl History {
    /// Runs the history of `seed`, and panics if it breaks a promise.
    pub fn run(seed: u64, scenario: Scenario, bug: Option<Bug>, is_traced: bool) -> Totals {
        let world = World::new(seed, 2 + (seed % 3) as u32, bug, is_traced);
        let tasks = Vec::new();
        let mut history = History {
            scheduler: Scheduler { world, tasks },
            scenario,
            moves_trees: scenario == Scenario::Drain || !seed.is_multiple_of(4),
            ledger: Rc::default(),
            backups: Backups::default(),
        };
        if !history.moves_trees {
            history
                .scheduler
                .world
                .change_layout(|it| it.with_mobility(Mobility::Files));
        }
        history.create_shared_directories();
        history.run_clients();
        let destroyed = history.inject_last_fault();
        history.settle();
        history.finish_drain();
        history.check();
        history.check_quarantine(&destroyed);
        history.ledger.take().totals
    }

    fn create_shared_directories(&mut self) {
        let mut client = Client::new(&self.scheduler.world, 99);
        let world = &self.scheduler.world;
        let mut paths = Vec::from_iter(world.indexes().map(|set| (set, format!("/set{}", set.0))));
        if self.scenario == Scenario::DirectoryMoves {
            paths.extend((0..4).map(|number| (world.any_set(), format!("/d{number}"))));
        }
        self.scheduler.spawn(Owner::Client, async move {
            for (set, path) in paths {
                let (gfid, kind) = (client.new_gfid(set), Kind::Directory);
                let mkdir = Action::Create(path, Node { gfid, kind });
                client.run(&mkdir, &Tree::default()).await.unwrap();
            }
        });
        self.settle();
        self.scheduler.world.sets.iter().for_each(|set| set.sync());
        self.ledger.borrow_mut().initial = self.scheduler.world.walk().tree;
    }

    fn run_clients(&mut self) {
        let world = Rc::clone(&self.scheduler.world);
        for session in CLIENT_SESSIONS {
            let (client, ledger) = (Client::new(&world, session), Rc::clone(&self.ledger));
            match self.scenario {
                Scenario::Contention => self
                    .scheduler
                    .spawn(Owner::Client, race(client, ledger, self.moves_trees)),
                Scenario::DirectoryMoves => self
                    .scheduler
                    .spawn(Owner::Client, move_directories(client, ledger)),
                _ => self.scheduler.spawn(Owner::Client, verify(client, ledger)),
            }
        }
        let end_ms = match self.scenario {
            Scenario::Failovers
            | Scenario::Drain
            | Scenario::Contention
            | Scenario::DirectoryMoves => u64::MAX,
            Scenario::KilledClients | Scenario::PowerLoss | Scenario::LostSet => {
                world.draw(500..8_000)
            }
            Scenario::Restore => world.draw(4_000..16_000),
            Scenario::RestoreAfterRenames => world.draw(1_000..6_000),
        };
        world.has_timeouts.set(true);
        while self.scheduler.is_running(Owner::Client) && world.clock_ms.get() < end_ms {
            let set = world.any_set();
            match world.draw(0..1_000) {
                0 => self.fail_over(set),
                1 => world.set(set).sync(),
                2..15 if self.scenario != Scenario::RestoreAfterRenames => {
                    self.spawn_migration(set)
                }
                15..30 => self.tick(set),
                30 if self.scenario == Scenario::Drain => self.advance_drain(set),
                31 if world.one_in(8) => world.add_set(),
                32 => self.spawn_alias_update(set),
                33 if self.scenario.restores() => self.backups.take(&world, set),
                _ => self.step(),
            }
        }
        world.has_timeouts.set(false);
        self.scheduler.kill(Owner::Client);
    }

    /// Ends the history as its scenario says. Returns the objects that a lost set had.
    fn inject_last_fault(&mut self) -> Vec<Gfid> {
        let world = Rc::clone(&self.scheduler.world);
        let first = world.any_set();
        match self.scenario {
            Scenario::Failovers
            | Scenario::Drain
            | Scenario::KilledClients
            | Scenario::Contention
            | Scenario::DirectoryMoves => {}
            Scenario::PowerLoss => {
                for set in world.indexes().filter(|it| *it == first || world.one_in(3)) {
                    world.trace(|| format!("set {} loses power", set.0));
                    self.scheduler.kill_primary(set);
                    world.set(set).restart();
                }
            }
            Scenario::RestoreAfterRenames => {
                self.settle();
                // The last generation is raised when its interval has passed.
                world.clock_ms.update(|it| it + 30_000);
                self.settle();
                self.backups
                    .restore(&mut self.scheduler, |set, _| set == first);
                for session in 50..56 {
                    self.scheduler
                        .spawn(Owner::Client, shuffle_names(Client::new(&world, session)));
                }
                while self.scheduler.is_running(Owner::Client) {
                    match world.one_in(100) {
                        true => self.tick(world.any_set()),
                        false => self.step(),
                    }
                }
            }
            Scenario::Restore => {
                let is_behind = |set, generation| generation < world.set(set).generation.get();
                self.backups.restore(&mut self.scheduler, is_behind);
                // The reconciliation is interrupted too.
                for _ in 0..world.draw(0..2_000) {
                    match world.draw(0..300) {
                        0 => self.fail_over(world.any_set()),
                        1..10 => self.tick(world.any_set()),
                        _ => self.step(),
                    }
                }
            }
            Scenario::LostSet => {
                world.trace(|| format!("set {} is lost", first.0));
                self.scheduler.kill_primary(first);
                let destroyed = world.set(first).store.gfids();
                world.set(first).restore(FakeStore::new());
                return destroyed;
            }
        }
        Vec::new()
    }

    fn step(&mut self) {
        self.scheduler.step();
        let now_ms = self.scheduler.world.clock_ms.get();
        assert!(now_ms < HISTORY_MAX_MS, "the history does not end");
    }

    fn fail_over(&mut self, set: SetIndex) {
        let world = Rc::clone(&self.scheduler.world);
        world.trace(|| format!("set {} fails over", set.0));
        self.scheduler.kill_primary(set);
        world.set(set).fail_over();
        let primary = self.scheduler.primary(set);
        generation::on_takeover(&primary);
        primary.sessions(|sessions| sessions.set_reclaim(Reclaim::Running));
        self.ledger.borrow_mut().totals.failovers += 1;
    }

    /// Starts the periodic work of a primary. The next tick finds the grace period over.
    fn tick(&mut self, set: SetIndex) {
        for kind in IntentKind::ALL {
            let primary = self.scheduler.primary(set);
            let is_skipped = self.scheduler.world.bug == Some(Bug::NoRecovery(kind));
            if !is_skipped && begin_if_due(&primary, kind) {
                let pass = async move { recover(&primary, kind).await };
                self.scheduler.spawn(Owner::Primary(set), pass);
            }
        }
        let primary = self.scheduler.primary(set);
        primary.sessions(|sessions| sessions.set_reclaim(Reclaim::Over));
        for gfid in primary.sessions(|sessions| sessions.freeable()) {
            let (primary, gfid) = (self.scheduler.primary(set), Some(gfid));
            self.scheduler.spawn(Owner::Primary(set), async move {
                let free = Step::Free(FreeStep { gfid });
                let keys = brickd::replica::keys::keys_of(&free, Default::default());
                let guard = primary.lock_keys(keys).await;
                if primary.sessions(|sessions| sessions.may_free(gfid.unwrap())) {
                    primary.order(free, Some(guard)).await.unwrap();
                }
            });
        }
    }

    fn spawn_alias_update(&mut self, set: SetIndex) {
        let (primary, tree) = (
            self.scheduler.primary(set),
            self.scheduler.world.walk().tree,
        );
        let in_root = tree.0.iter().filter(|(path, _)| split(path).0.is_empty());
        let entry = |(path, node): (&String, &Node)| DirEntry {
            name: split(path).1.to_owned().into(),
            gfid: Some(node.gfid),
            ..DirEntry::default()
        };
        let root: Vec<DirEntry> = in_root.map(entry).collect();
        self.scheduler.spawn(Owner::Primary(set), async move {
            root_aliases::update(&primary, &root).await.unwrap();
        });
    }

    /// Runs the quarantine in every set. It must leave all names alone, and free nothing.
    /// `destroyed` lists the objects that a lost set had.
    fn check_quarantine(&mut self, destroyed: &[Gfid]) {
        let world = Rc::clone(&self.scheduler.world);
        let before = world.walk();
        for set in world.indexes() {
            let (primary, layout) = (self.scheduler.primary(set), world.layout());
            let new_gfid = Client::new(&world, 0).new_gfid(set);
            self.scheduler.spawn(Owner::Primary(set), async move {
                let (names, _) = quarantine::scan(&primary, &layout).await.unwrap();
                quarantine::confirm(&primary, &layout, &names, new_gfid)
                    .await
                    .unwrap();
            });
        }
        self.settle();
        if self.scenario.restores() {
            return self.backups.check(&world, &self.ledger.borrow());
        }
        let (mut after, ledger) = (world.walk(), self.ledger.borrow());
        let quarantined = Vec::from_iter(
            after
                .tree
                .0
                .extract_if(.., |path, _| path.contains(QUARANTINE_DIR)),
        );
        assert_eq!(before.tree, after.tree);
        if self.scenario == Scenario::LostSet {
            return check_isolation(&world, &ledger, destroyed);
        }
        for (path, node) in quarantined {
            let is_linked = ledger.files.get(&node.gfid).is_some_and(|it| it.links > 0);
            assert!(
                is_linked
                    || before.names_of(node.gfid) == 0
                    || self.scenario == Scenario::PowerLoss,
                "{path} has a name"
            );
        }
    }

    /// Starts migrating a random batch out of `set`, unless that set is migrating two.
    fn spawn_migration(&mut self, set: SetIndex) {
        let world = Rc::clone(&self.scheduler.world);
        let to = world.any_set();
        let running = self
            .scheduler
            .tasks
            .iter()
            .filter(|it| it.owner == Owner::Migration(set));
        if to == set || running.count() > usize::from(world.one_in(8)) {
            return;
        }
        let primary = self.scheduler.primary(set);
        let survey = selection::survey(&primary, Goal::Drain, || true)
            .unwrap()
            .unwrap();
        let all = Amount {
            bytes: u64::MAX,
            objects: u64::MAX,
        };
        let target = Target {
            set: to,
            wanted: all,
            slack: all,
            gap_bytes: 0,
            room: all,
        };
        let demand = Demand {
            targets: vec![target],
            bytes_per_inode: 0,
        };
        let selected = survey.select(Goal::Drain, demand, &HashSet::new());
        let directories = selected
            .directories
            .into_iter()
            .filter(|_| self.moves_trees);
        let Some(mut work) = world.pick(selected.files.into_iter().chain(directories)) else {
            return;
        };
        if !world.layout().is_draining(set) {
            let chosen = world.pick(work.units.clone());
            work.units
                .retain(|it| Some(it) == chosen.as_ref() || world.one_in(3));
        }
        let ledger = Rc::clone(&self.ledger);
        self.scheduler.spawn(Owner::Migration(set), async move {
            let batch = Batch {
                units: &work.units,
                to,
                attempt: world.draw(1..u64::MAX),
                precopy_bytes: world.draw(0..2) * SMALL_FILE_BYTES,
                verify: &|_| Ok(()),
                throttle: &|_| Ok(()),
            };
            world.trace(|| format!("{set:?} begins to migrate {work:?}"));
            let result = migrate(&primary, &batch).await;
            world.trace(|| format!("migration from {set:?} of {work:?}: {result:?}"));
            let totals = &mut ledger.borrow_mut().totals;
            for object in result.unwrap_or_default().objects {
                totals.migrations += 1;
                totals.migrated_directories +=
                    u64::from(object.mode & libc::S_IFMT == libc::S_IFDIR);
            }
        });
    }

    /// Starts to drain `set` unless a drain has begun, or removes it once it is empty.
    fn advance_drain(&mut self, set: SetIndex) {
        let world = Rc::clone(&self.scheduler.world);
        let layout = world.layout();
        if (0..world.sets.len() as u32).all(|it| layout.accepts_objects(SetIndex(it))) {
            world.trace(|| format!("{set:?} is drained"));
            world.change_layout(|it| it.with_draining(vec![set]));
        }
        let primary = self.scheduler.primary(set);
        self.scheduler.spawn(Owner::Primary(set), async move {
            if layout.is_draining(set) && selection::is_empty(&primary).await.unwrap() {
                world.trace(|| format!("{set:?} is removed"));
                world.change_layout(|it| it.with_retired(vec![set]).with_draining(Vec::new()));
            }
        });
    }

    /// Migrates until no set is draining. An interrupted create can leave an empty object, which only
    /// the quarantine would remove.
    fn finish_drain(&mut self) {
        let world = Rc::clone(&self.scheduler.world);
        while let Some(set) = world.indexes().find(|it| world.layout().is_draining(*it)) {
            let lacks_pointer = |(name, gfid): &(String, Gfid)| {
                let (id, _) = mortar_common::pointer::pointer_to(*gfid, name.as_bytes()).unwrap();
                world
                    .indexes()
                    .all(|it| world.set(it).store.object(id).is_err())
            };
            let links = world.links(set);
            let stuck = Vec::from_iter(links.iter().filter(|it| lacks_pointer(it)).map(|it| it.1));
            let has_work = world.layout().home_of(Gfid::ROOT) == set
                || world
                    .walk()
                    .homes
                    .iter()
                    .any(|(gfid, home)| *home == set && !stuck.contains(gfid));
            if !stuck.is_empty() && !has_work {
                return;
            }
            self.spawn_alias_update(set);
            self.spawn_migration(set);
            self.settle();
            self.advance_drain(set);
            self.settle();
        }
    }

    /// Runs all tasks and all recovery to completion.
    fn settle(&mut self) {
        let mut idle_rounds = 0;
        while idle_rounds < 2 {
            let world = Rc::clone(&self.scheduler.world);
            world.indexes().for_each(|set| self.tick(set));
            let is_idle =
                |this: &Self| this.scheduler.tasks.is_empty() && world.inbox.borrow().is_empty();
            idle_rounds = if is_idle(self) { idle_rounds + 1 } else { 0 };
            while !is_idle(self) {
                self.step();
            }
        }
    }

    /// Checks the promises of the scenario.
    fn check(&self) {
        let (world, ledger) = (&self.scheduler.world, self.ledger.borrow());
        if self.scenario == Scenario::LostSet || self.scenario.restores() {
            return;
        }
        let walk = world.check_settled();
        for (path, node) in &ledger.initial.0 {
            assert_eq!(walk.names_of(node.gfid), 1, "names of the former {path}");
        }
        let has_power_loss = self.scenario == Scenario::PowerLoss;
        for (gfid, promise) in &ledger.files {
            if has_power_loss && promise.synced_len.is_none() {
                continue;
            }
            assert!(!walk.dangling.contains(gfid), "a name of {gfid} dangles");
            let names = walk.names_of(*gfid);
            assert!(names <= 1 + promise.links, "{gfid} has {names} names");
            if !promise.may_be_removed {
                let found = walk.tree.0.values().find(|node| node.gfid == *gfid);
                let synced = promise.synced_len.unwrap_or(0);
                let is_whole =
                    matches!(found, Some(Node { kind: Kind::File(len), .. }) if *len >= synced);
                assert!(
                    is_whole,
                    "{gfid} was promised {promise:?}, but is {found:?}"
                );
            }
        }
        for (prefix, expected) in ledger.expected.iter().filter(|_| !has_power_loss) {
            let actual = walk.tree.owned_by(prefix);
            assert!(
                expected.contains(&actual),
                "{actual:#?} is none of {expected:#?}"
            );
        }
        if matches!(self.scenario, Scenario::Failovers | Scenario::Drain) {
            assert!(walk.dangling.is_empty(), "dangling: {:?}", walk.dangling);
            let is_linked = |gfid| ledger.files.get(&gfid).is_some_and(|it| it.links > 0);
            world.check_no_leaks(&walk, |gfid| self.moves_trees && is_linked(gfid));
        }
    }
}

/// Checks that every file that was not `destroyed` with a lost set is still on some brick.
fn check_isolation(world: &World, ledger: &Ledger, destroyed: &[Gfid]) {
    let stored: BTreeSet<Gfid> = world
        .sets
        .iter()
        .flat_map(|set| set.store.gfids())
        .collect();
    for (gfid, _) in ledger.files.iter().filter(|(_, it)| !it.may_be_removed) {
        assert!(
            destroyed.contains(gfid) || stored.contains(gfid),
            "{gfid} was deleted"
        );
    }
}
