//! An application that knows where its files and directories can be, even after interrupted calls.
//!
//! A directory keeps its unique name, and the content of a file names it. So each can be recognized
//! wherever it is found.

use std::collections::BTreeMap;

use crate::kernel::{App, Failed};
use crate::os::scheduler::sleep;
use crate::random::Random;

const DIRECTORIES: usize = 6;
/// Files are unlinked only while there are more.
const FILES: usize = 20;
/// Ends a walk in a directory cycle, which a restore can create.
const DEPTH_MAX: usize = 20;

/// The name of a directory, which is empty for the root, and a name in it.
type Place = (String, String);

fn content(id: &str) -> Vec<u8> {
    let lines = if id.ends_with('0') { 20_000 } else { 50 };
    format!("{id}\n").repeat(lines).into_bytes()
}

/// Returns the id of a complete file.
pub fn identify(data: &[u8]) -> Option<String> {
    let id = str::from_utf8(data).ok()?.lines().next()?;
    (data == content(id)).then(|| id.to_owned())
}

/// What a walk of the volume has found.
#[derive(Default)]
pub struct Found {
    pub places: BTreeMap<String, Vec<Place>>,
    pub errors: Vec<Failed>,
}

impl Found {
    /// Panics at data that nobody has written.
    pub fn walk(&mut self, app: &App, dir: &str) {
        let names = app.list(dir).map_err(|it| self.errors.push(it));
        for name in names.unwrap_or_default() {
            let path = format!("{dir}/{name}");
            let id = app.stat(&path).and_then(|attrs| {
                if attrs.file_type() == libc::S_IFDIR {
                    (path.matches('/').count() < DEPTH_MAX).then(|| self.walk(app, &path));
                    return Ok(Some(name.clone()));
                }
                let text = String::from_utf8(app.load(&path)?).unwrap();
                let whole = content(text.lines().next().unwrap_or_default());
                assert!(whole.starts_with(text.as_bytes()), "{path} is corrupt");
                Ok(identify(text.as_bytes()))
            });
            if let Ok(Some(id)) = id.map_err(|it| self.errors.push(it)) {
                let parent = dir.rsplit('/').next().unwrap().to_owned();
                self.places.entry(id).or_default().push((parent, name));
            }
        }
    }
}

pub struct Owner {
    pub app: App,
    pub random: Random,
    /// By id, the possible places. `None` stands for nowhere. An object with several is left alone.
    pub places: BTreeMap<String, Vec<Option<Place>>>,
}

impl Owner {
    pub fn verify(&self, found: &Found) -> Result<(), String> {
        for (id, possible) in &self.places {
            let seen = found.places.get(id).cloned().unwrap_or_default();
            if seen.len() > 1 || !possible.contains(&seen.first().cloned()) {
                return Err(format!("{id} is at {seen:?}, not at one of {possible:?}"));
            }
        }
        Ok(())
    }

    /// Returns the path of an object, if it is certain.
    fn path_of(&self, id: &str) -> Option<String> {
        match self.places.get(id).map(Vec::as_slice) {
            None => Some(String::new()),
            Some([Some((dir, name))]) => Some(format!("{}/{name}", self.path_of(dir)?)),
            Some(_) => None,
        }
    }

    /// Returns the ids and paths of the files (`f`) or directories (`d`) that can be used.
    fn usable(&self, kind: char) -> Vec<(String, String)> {
        let ids = self.places.keys().filter(|it| it.starts_with(kind));
        Vec::from_iter(ids.filter_map(|id| Some((id.clone(), self.path_of(id)?))))
    }

    /// Returns whether the call has succeeded.
    fn record(&mut self, id: &str, outcome: Result<(), Failed>, to: Option<Place>) -> bool {
        let possible = self.places.entry(id.to_owned()).or_insert(vec![None]);
        possible.retain(|_| outcome.is_err());
        possible.push(to);
        outcome.is_ok()
    }

    /// Makes one random change, and returns whether it has succeeded.
    pub fn step(&mut self) -> bool {
        let (app, dirs, files) = (self.app.fork(), self.usable('d'), self.usable('f'));
        let name = format!("{:x}", self.random.next() >> 24);
        if dirs.len() < DIRECTORIES {
            // The entries of the root are spread over the replica sets.
            let id = format!("d{name}");
            return self.record(
                &id,
                app.mkdir(&format!("/{id}")),
                Some((String::new(), id.clone())),
            );
        }
        let (dir, dir_path) = self
            .random
            .pick(&[&dirs[..], &[Default::default()]].concat());
        let (path, place) = (
            format!("{dir_path}/{name}"),
            Some((dir.clone(), name.clone())),
        );
        match (
            self.random.below(100),
            self.random.any(&files),
            self.random.pick(&dirs),
        ) {
            (0..30, Some((id, from)), _) if files.len() > FILES => {
                return self.record(id, app.remove(from), None);
            }
            (30..65, Some((id, from)), _) => {
                return self.record(id, app.rename(from, &path), place);
            }
            (65..80, _, (id, from))
                if !dir_path.contains(&id) && from != format!("{dir_path}/{id}") =>
            {
                let outcome = app.rename(&from, &format!("{dir_path}/{id}"));
                return self.record(&id, outcome, Some((dir, id.clone())));
            }
            (80..90, Some((id, from)), _) => {
                let (mv, longest) = (app.fork(), self.random.pick(&[3, 1_000]));
                let outcome = std::thread::scope(|scope| {
                    let call = scope.spawn(|| mv.rename(from, &path));
                    sleep(self.random.millis(0..longest));
                    mv.kill();
                    call.join().unwrap()
                });
                // Otherwise a file is created at the target, which a late rename must not replace.
                if self.record(id, outcome, place.clone()) {
                    return true;
                }
            }
            _ => {}
        }
        let id = format!("f{name}");
        let file = app.open(&path, libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY);
        let outcome = file.and_then(|it| it.write(0, &content(&id)).and_then(|()| it.fsync()));
        self.record(&id, outcome, place)
    }
}
