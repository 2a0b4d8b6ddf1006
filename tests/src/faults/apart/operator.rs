//! Plays the administrator once both hosts are up and connected: runs the commands that `volume
//! status` suggests until the volume is healthy.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use super::HOSTS;
use crate::cluster::{Cluster, VOLUME};

/// Timeout for the volume to become healthy.
const RESTS_WITHIN: Duration = Duration::from_secs(120);
/// Time allowed for automatic recovery before the administrator checks the status.
const LOOKS_AFTER: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(250);

pub struct Operator<'a> {
    cluster: &'a Cluster,
    typed: HashSet<(usize, String)>,
    log: Vec<String>,
}

impl<'a> Operator<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        Operator {
            cluster,
            typed: HashSet::new(),
            log: Vec::new(),
        }
    }

    /// Waits for the volume to become healthy, running the commands that `volume status` suggests.
    /// Each host in `recovered` also probes the other host, as `registry recover` instructs.
    /// Returns the log of the commands run.
    ///
    /// # Errors
    /// Returns the same log and the remaining problem on timeout.
    pub fn bring_to_rest(
        mut self,
        recovered: &[usize],
    ) -> Result<Vec<String>, (Vec<String>, String)> {
        let start = Instant::now();
        let mut look_at = start + LOOKS_AFTER;
        loop {
            let Err(why) = self.is_well() else {
                return Ok(self.log);
            };
            if start.elapsed() > RESTS_WITHIN {
                let why = format!("the volume is not healthy after {RESTS_WITHIN:?}: {why}");
                return Err((self.log, why));
            }
            if Instant::now() > look_at {
                for at in recovered {
                    self.types(*at, &format!("peer probe {}", HOSTS[1 - at]));
                }
                (0..HOSTS.len()).for_each(|at| self.type_what_is_asked(at));
                look_at = Instant::now() + LOOKS_AFTER;
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// Returns whether either host's log shows a replica fenced by a split-brain.
    pub fn was_split(&self) -> bool {
        let logs = HOSTS.iter().map(|host| self.cluster.host(host).log());
        logs.filter_map(|log| std::fs::read_to_string(log).ok())
            .any(|log| log.contains("role=Split"))
    }

    /// Checks that both hosts report all replicas in sync and no pending heals other than
    /// conflicts.
    fn is_well(&self) -> Result<(), String> {
        for name in HOSTS {
            let host = self.cluster.host(name);
            let say = |why: String| format!("{name}: {why}");
            host.in_sync(VOLUME).map_err(say)?;
            let info = host.heal_info(VOLUME).map_err(say)?;
            let entries = info.bricks.iter().flat_map(|brick| &brick.entries);
            let left = entries.filter(|entry| !entry.split_brain).count();
            if left > 0 {
                return Err(say(format!("{left} entries still need healing")));
            }
        }
        Ok(())
    }

    fn type_what_is_asked(&mut self, at: usize) {
        let host = HOSTS[at];
        let status = self
            .cluster
            .mortar(host, &format!("volume status {VOLUME}"))
            .said();
        for words in asked_for(&status) {
            self.types(at, &words);
        }
    }

    /// Runs a `mortar` command on host `at` and logs its output, unless it already ran there.
    fn types(&mut self, at: usize, words: &str) {
        if self.typed.insert((at, words.to_owned())) {
            let said = self.cluster.mortar(HOSTS[at], words).said();
            let said = said.replace('\n', " ");
            self.log.push(format!(
                "on {}, as suggested: mortar {words}: {said}",
                HOSTS[at]
            ));
        }
    }
}

/// Extracts the quoted `mortar` commands from `text`, without the program name. Skips read-only
/// commands and those with placeholders.
fn asked_for(text: &str) -> Vec<String> {
    let quoted = text.split("'mortar ").skip(1);
    let quoted = quoted.filter_map(|rest| Some(rest.split_once('\'')?.0));
    let words = quoted.map(|words| words.split_whitespace().collect::<Vec<_>>());
    let typed = words.filter(|words| {
        let looks = ["status", "info", "check"];
        let open =
            |word: &&str| word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_uppercase());
        !words.iter().any(|word| looks.contains(word) || open(word))
    });
    typed.map(|words| words.join(" ")).collect()
}

#[cfg(test)]
mod tests {
    use super::asked_for;

    #[test]
    fn what_is_asked_for_is_found() {
        let status = "Note: gfs01:/b: waiting. If it is lost for good, 'mortar volume heal v01\n \
                      split-brain source-brick gfs01:/b' goes on. Look at 'mortar volume status', or \
                      'mortar peer probe HOST'.";
        assert_eq!(
            asked_for(status),
            ["volume heal v01 split-brain source-brick gfs01:/b"]
        );
    }
}
