//! The simulated peers: starts and kills their servers, and runs CLI commands against them.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use brickd::daemon::{Config, Server};
use clap::Parser;
use mortar_common::name::POINTERS_DIR;
use serde_json::Value;

use crate::os::Host;
use crate::os::disk::{self, Disk};
use crate::os::network::{self, address_of};
use crate::os::scheduler::{Process, now, sleep};
use crate::plan::HOSTS;

/// Does not exist: the pool is not secured.
pub const KEY_DIR: &str = "/run/keys";
const HISTORY: &str = ".mortar-history";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a pool may take to get anywhere. Faults last far shorter.
pub const PATIENCE: Duration = Duration::from_secs(200);

#[derive(Default)]
pub struct Pool {
    /// Passed to every brickd.
    pub extra_option: Option<&'static str>,
    /// By host.
    servers: [Mutex<Option<(Process, Server)>>; HOSTS],
    peers: AtomicUsize,
    pub hosts: &'static [Host],
    pub brick_hosts: &'static [Host],
    /// The hosts that are lost, so that no command is sent there.
    pub lost: Mutex<Vec<Host>>,
    commands: AtomicUsize,
    bricks: AtomicUsize,
}

/// A brick of the volume. It is displayed as `HOST:/PATH`.
#[derive(Clone)]
pub struct Replica {
    pub host: Host,
    pub path: PathBuf,
}

impl std::fmt::Display for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", address_of(self.host), self.path.display())
    }
}

/// Repeats `attempt` until it succeeds. Panics with its last error if that takes too long.
pub fn eventually<T, E: std::fmt::Debug>(what: &str, attempt: impl FnMut() -> Result<T, E>) -> T {
    eventually_every(POLL_INTERVAL, what, attempt)
}

/// Like [`eventually`], with `interval` between the attempts.
pub fn eventually_every<T, E: std::fmt::Debug>(
    interval: Duration,
    what: &str,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let deadline = now() + PATIENCE;
    loop {
        match attempt() {
            Ok(done) => return done,
            Err(error) => assert!(now() < deadline, "waited in vain until {what}: {error:?}"),
        }
        sleep(interval);
    }
}

impl Pool {
    pub fn new(hosts: &'static [Host], brick_hosts: &'static [Host]) -> Pool {
        Pool {
            hosts,
            brick_hosts,
            ..Pool::default()
        }
    }

    /// Starts the next peer, and joins it to the pool.
    pub fn add_peer(&self) {
        let host = self.hosts[self.peers.load(Ordering::Relaxed)];
        Disk(host).format();
        self.start(host);
        if host != self.hosts[0] {
            let probe = format!("peer probe {}", address_of(host));
            eventually("a peer has joined", || {
                self.mortar_on(self.hosts[0], &probe)
            });
        }
        self.peers.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the peers that have been added.
    pub fn joined(&self) -> &'static [Host] {
        &self.hosts[..self.peers.load(Ordering::Relaxed)]
    }

    pub fn start(&self, host: Host) {
        let (data_dir, listen) = (disk::home(host).join("data"), address_of(host).to_string());
        let arguments = [
            "brickd",
            "--data-dir",
            data_dir.to_str().unwrap(),
            "--listen",
            &listen,
        ];
        let config = Config::parse_from(arguments.into_iter().chain(self.extra_option));
        let process = Process::new(host);
        let server = process.run(|| Server::start(&config)).unwrap();
        *self.servers[host.0].lock().unwrap() = Some((process, server));
    }

    pub fn process(&self, host: Host) -> Process {
        self.servers[host.0].lock().unwrap().as_ref().unwrap().0
    }

    /// Lets `shut_down` act on the server of `host`, and then ends its process.
    fn end(&self, host: Host, shut_down: fn(Server), end_sockets: fn(Process)) {
        let (process, server) = self.servers[host.0].lock().unwrap().take().unwrap();
        match process.is_stopped() {
            true => process.enter(|| shut_down(server)),
            false => process.run(|| shut_down(server)),
        }
        process.stop();
        end_sockets(process);
        disk::close_files(host);
    }

    /// Stops the server of `host` as SIGTERM does.
    pub fn stop(&self, host: Host) {
        self.end(host, Server::stop, network::close_sockets);
    }

    /// Stops the servers of `hosts`, runs `work`, and starts them again.
    pub fn while_stopped<T>(&self, hosts: &[Host], work: impl FnOnce() -> T) -> T {
        hosts.iter().for_each(|it| self.stop(*it));
        let result = work();
        hosts.iter().for_each(|it| self.start(*it));
        result
    }

    pub fn kill(&self, host: Host) {
        self.end(host, std::mem::forget, network::close_sockets);
    }

    /// Like [`Pool::while_stopped`], with SIGKILL.
    pub fn while_killed<T>(&self, hosts: &[Host], work: impl FnOnce() -> T) -> T {
        hosts.iter().for_each(|it| self.kill(*it));
        let result = work();
        hosts.iter().for_each(|it| self.start(*it));
        result
    }

    pub fn kill_and_restart(&self, host: Host) {
        self.kill(host);
        self.start(host);
    }

    pub fn power_off(&self, host: Host) {
        self.end(host, std::mem::forget, network::drop_sockets);
        Disk(host).lose_power();
    }

    pub fn mortar_on(&self, host: Host, words: &str) -> Result<String, String> {
        let line = format!(
            "mortar --mode=script --timeout=20 --key-dir={KEY_DIR} --host={} {words}",
            address_of(host)
        );
        Process::new(host).run(|| {
            let result = mortar::execute(words_of(&line)).map_err(|it| it.0);
            tracing::debug!("mortar {words}: {result:?}");
            result
        })
    }

    /// Returns the output or the error of `mortar WORDS`.
    pub fn text_on(&self, host: Host, words: &str) -> String {
        self.mortar_on(host, words).unwrap_or_else(|error| error)
    }

    /// Runs `mortar volume WORDS` on the next running peer in turn.
    pub fn volume(&self, words: &str) -> Result<String, String> {
        self.mortar(&format!("volume {words}"))
    }

    /// Runs `mortar WORDS` on the next running peer in turn.
    pub fn mortar(&self, words: &str) -> Result<String, String> {
        let turn = self.commands.fetch_add(1, Ordering::Relaxed);
        let (count, joined) = (self.hosts.len(), self.joined());
        let mut peers = (turn..turn + count).map(|it| self.hosts[it % count]);
        let is_running = |it: &Host| {
            joined.contains(it)
                && !self.lost.lock().unwrap().contains(it)
                && self.servers[it.0].lock().unwrap().is_some()
        };
        let host = peers.find(is_running).ok_or("no peer is running")?;
        self.mortar_on(host, words)
    }

    /// Repeats `mortar volume WORDS` until it succeeds.
    pub fn run(&self, words: &str) -> String {
        eventually(&format!("'{words}' succeeds"), || self.volume(words))
    }

    /// Repeats `mortar WORDS` on `host` until it succeeds.
    pub fn run_on(&self, host: Host, words: &str) -> String {
        eventually(&format!("'{words}' succeeds"), || {
            self.mortar_on(host, words)
        })
    }

    /// Repeats `mortar WORDS` on `host` until its output or its error contains `text`.
    pub fn wait_for_text(&self, host: Host, words: &str, text: &str) -> String {
        eventually(&format!("'{words}' prints '{text}'"), || {
            let output = self.text_on(host, words);
            if output.contains(text) {
                Ok(output)
            } else {
                Err(output)
            }
        })
    }

    /// Returns the epoch of the first replica set.
    pub fn epoch(&self) -> Value {
        let mut info: Value = serde_json::from_str(&self.run("info v --json")).unwrap();
        info["volumes"][0]["sets"][0]["epoch"].take()
    }

    /// Returns the replicas of the replica set number `set`, the primary first.
    pub fn replicas_of(&self, set: u32) -> Vec<Replica> {
        let info: Value = serde_json::from_str(&self.run("info v --json")).unwrap();
        let volume = &info["volumes"][0];
        let of_set = |list: &str, key: &'static str| {
            let all = volume[list]
                .as_array()
                .unwrap_or_else(|| panic!("{info}"))
                .iter();
            all.filter(move |it| it[key] == set)
        };
        let primary = &of_set("sets", "index").next().unwrap()["epoch"]["primary"];
        let mut bricks = Vec::from_iter(of_set("bricks", "set"));
        bricks.sort_by_key(|it| it["id"] != *primary);
        let replica = |brick: &Value| Replica {
            host: *self
                .hosts
                .iter()
                .find(|it| brick["host"] == address_of(**it).to_string())
                .unwrap(),
            path: brick["path"].as_str().unwrap().into(),
        };
        Vec::from_iter(bricks.into_iter().map(replica))
    }

    pub fn primary_of(&self, set: u32) -> Host {
        self.replicas_of(set)[0].host
    }

    /// Returns the bricks of the replica set number `set`, as arguments of a command.
    pub fn bricks_of(&self, set: u32) -> String {
        Vec::from_iter(self.replicas_of(set).iter().map(Replica::to_string)).join(" ")
    }

    /// Returns `HOST:/PATH` of a directory that has never been a brick.
    pub fn new_brick(&self, host: Host) -> String {
        let name = format!("brick{:03}", self.bricks.fetch_add(1, Ordering::Relaxed));
        format!(
            "{}:{}",
            address_of(host),
            Disk(host).path().join(name).display()
        )
    }

    /// Returns the bricks for one more replica set, whose first replica is on peer number `first`.
    pub fn new_set(&self, first: usize, replicas: usize) -> String {
        let peers = self
            .peers
            .load(Ordering::Relaxed)
            .min(self.brick_hosts.len());
        Vec::from_iter((first..first + replicas).map(|it| self.new_brick(self.hosts[it % peers])))
            .join(" ")
    }

    /// Returns `HOST:/PATH` of the volume's bricks, set by set.
    pub fn bricks(&self) -> Vec<String> {
        let info = self.run("info v");
        let bricks = info
            .lines()
            .filter(|it| it.starts_with("Brick") && it.contains(":/"));
        Vec::from_iter(bricks.map(|it| it.split(' ').nth(1).unwrap().to_owned()))
    }

    pub fn brick_paths(&self) -> Vec<PathBuf> {
        Vec::from_iter(
            self.bricks()
                .iter()
                .map(|it| it.split_once(':').unwrap().1.into()),
        )
    }

    /// Returns the symlink in the first brick of `set` that is the directory entry of `path`.
    pub fn pointer_in(&self, set: u32, path: &str) -> PathBuf {
        let name = Path::new(path).file_name().unwrap();
        std::fs::read_dir(self.replicas_of(set)[0].path.join(POINTERS_DIR))
            .unwrap()
            .map(|it| it.unwrap().path().join(name))
            .find(|it| it.is_symlink())
            .unwrap()
    }

    /// Returns the regular files of all bricks that have a name and are not empty.
    pub fn stored_files(&self) -> Vec<PathBuf> {
        let (mut dirs, mut files) = (self.brick_paths(), Vec::new());
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
                // A server may have removed the entry since it was listed.
                match entry.metadata() {
                    Ok(it) if it.is_dir() && entry.file_name() != ".mortar" => {
                        dirs.push(entry.path())
                    }
                    Ok(it) if it.is_file() && it.len() > 0 => files.push(entry.path()),
                    _ => {}
                }
            }
        }
        files
    }

    /// Returns the space of the largest history among the bricks.
    pub fn history_bytes(&self) -> u64 {
        let sizes = self
            .brick_paths()
            .into_iter()
            .map(|it| bytes_below(&it.join(HISTORY)));
        sizes.max().unwrap()
    }

    /// Returns the largest number of folders in the history of a brick.
    pub fn history_folders(&self) -> usize {
        self.count_entries(HISTORY)
    }

    /// Returns the largest number of files on a brick that have no name, and are neither freed nor kept.
    pub fn orphans(&self) -> usize {
        self.count_entries(".mortar/orphan")
    }

    /// Returns the largest size among the files that [`Pool::orphans`] counts.
    pub fn largest_orphan(&self) -> u64 {
        let entries = |directory| std::fs::read_dir(directory).into_iter().flatten().flatten();
        let mut largest = 0;
        for brick in self.brick_paths() {
            for orphan in entries(brick.join(".mortar/orphan")) {
                let buckets = entries(brick.join(".mortar/handle"));
                let handles = buckets.flat_map(|it| it.path().join(orphan.file_name()).metadata());
                largest = handles.map(|it| it.len()).fold(largest, u64::max);
            }
        }
        largest
    }

    fn count_entries(&self, directory: &str) -> usize {
        let listings = self
            .brick_paths()
            .into_iter()
            .flat_map(|it| std::fs::read_dir(it.join(directory)));
        listings.map(Iterator::count).max().unwrap_or(0)
    }

    /// Waits until the replicas of each set have the same names.
    pub fn wait_for_equal_names(&self, replicas: usize) {
        let bricks = self.brick_paths();
        eventually("the replicas have the same names", || {
            bricks.chunks(replicas).try_for_each(|set| {
                let all = Vec::from_iter(set.iter().map(|it| names_below(it)));
                let mut differences = all.iter().flat_map(|it| it.symmetric_difference(&all[0]));
                differences.next().map_or(Ok(()), |it| Err(it.clone()))
            })
        });
    }

    /// Starts a scrub, and gives it the time that a small volume needs.
    pub fn scrub(&self) {
        self.run("heal v full");
        sleep(Duration::from_secs(2));
    }

    /// Blocks until all replicas are in sync.
    pub fn wait_healed(&self) {
        eventually("all replicas are healed", || self.check_healed())
    }

    /// Like [`Pool::wait_healed`], but some files may be listed as damaged.
    pub fn wait_in_sync(&self) {
        eventually("all replicas are in sync", || {
            self.check_healed().or_else(|info| {
                let is_connected = info.matches("Status: Connected").count() == self.bricks().len();
                let is_listed = self.epoch()["in_sync"].as_array().map(Vec::len)
                    == Some(self.replicas_of(0).len());
                (is_connected && is_listed && !info.contains("not in sync"))
                    .then_some(())
                    .ok_or(info)
            })
        })
    }

    /// Returns the output of `heal info` unless all replicas are in sync.
    pub fn check_healed(&self) -> Result<(), String> {
        let info = match self.volume("heal v info") {
            Err(refusal) if refusal.contains("is not of type replicate") => return Ok(()),
            info => info?,
        };
        let count = |is: fn(&str) -> bool| info.lines().filter(|it| is(it)).count();
        let is_healed =
            count(|it| it.starts_with("Brick ")) == count(|it| it == "Number of entries: 0");
        is_healed.then_some(()).ok_or(info)
    }
}

/// Returns the paths below `brick`, except for its private ones.
fn names_below(brick: &Path) -> BTreeSet<PathBuf> {
    let (mut dirs, mut names) = (vec![PathBuf::new()], BTreeSet::new());
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(brick.join(&dir))
            .into_iter()
            .flatten()
            .flatten()
        {
            let path = dir.join(entry.file_name());
            if path != Path::new(".mortar") && path != Path::new(HISTORY) {
                dirs.extend(
                    entry
                        .file_type()
                        .is_ok_and(|it| it.is_dir())
                        .then(|| path.clone()),
                );
                names.insert(path);
            }
        }
    }
    names
}

/// Returns the space of the files below `path`.
fn bytes_below(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(it) if it.is_dir() => bytes_below(&entry.path()),
        Ok(it) => it.blocks() * 512,
        Err(_) => 0,
    });
    sizes.sum()
}

/// Splits a command line at whitespace, except in single quotes.
fn words_of(line: &str) -> impl Iterator<Item = &str> {
    line.split('\'').enumerate().flat_map(|(at, part)| {
        if at % 2 == 0 {
            Vec::from_iter(part.split_whitespace())
        } else {
            vec![part]
        }
    })
}
