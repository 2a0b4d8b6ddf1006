//! GlusterFS's `arbiter` and `thin-arbiter`. An arbiter tells which replica is current. Mortar's registry knows
//! that, so the arbiter's host only has to be a peer.

use brickd_options::ARBITER_KEY;
use mortar_admin_common::brick_hosts::resolve_brick_hosts;
use mortar_admin_common::bricks::BrickSpec;
use mortar_proto::control::VolumeSetRequest;
use mortar_proto::registry::Volume;

use crate::session::Session;
use crate::{Failure, print_status};

/// The arguments of `volume create` or `add-brick`, with `replica 2` in place of any arbiters.
#[derive(Debug)]
pub struct Rewritten {
    pub words: Vec<String>,
    arbiters: Vec<BrickSpec>,
    /// Whether each set was given with its own arbiter.
    has_triples: bool,
}

impl Rewritten {
    /// Rewrites the command arguments `words` to `replica 2`, without GlusterFS's arbiter keyword
    /// and arbiter bricks. Arguments without that keyword stay unchanged. `sets` is the number of
    /// replica sets that the volume has already: exactly one brick for each means that only
    /// arbiters are added.
    pub fn new(words: &[String], sets: usize) -> Result<Self, Failure> {
        let mut words = words.to_vec();
        let Some(at) = position(&words) else {
            return Ok(Rewritten {
                words,
                arbiters: Vec::new(),
                has_triples: false,
            });
        };
        let kind = words.remove(at);
        let count = (at < words.len()).then(|| words.remove(at));
        let replica = words
            .iter_mut()
            .skip_while(|it| *it != "replica")
            .nth(1)
            .filter(|it| ["2", "3"].contains(&it.as_str()));
        let (Some("1"), Some(replica)) = (count.as_deref(), replica) else {
            return Err(Failure(format!(
                "'{kind}' needs two data bricks in each replica set: write 'replica 2 {kind} 1'"
            )));
        };
        *replica = "2".to_owned();
        let bricks = Vec::from_iter((0..words.len()).filter(|at| words[*at].contains(":/")));
        let positions =
            match (kind.as_str(), bricks.len()) {
                ("arbiter", count) if count == sets && count % 3 != 0 => bricks,
                ("arbiter", count @ 3..) if count == sets => {
                    return Err(Failure(
                    "these bricks can be arbiters of the existing sets, or new sets: leave out \
                     the arbiters, whose hosts only have to be peers".to_owned()));
                }
                ("arbiter", count @ 3..) if count % 3 == 0 => {
                    bricks.into_iter().skip(2).step_by(3).collect()
                }
                ("arbiter", count) => {
                    return Err(Failure(format!(
                        "{count} bricks do not form sets with an arbiter: give two data bricks and \
                     the arbiter for each"
                    )));
                }
                (_, count @ 3..) if count % 2 == 1 => vec![bricks[count - 1]],
                (_, count) => {
                    return Err(Failure(format!(
                        "{count} bricks do not fit a thin arbiter: give pairs of data bricks, and \
                     the arbiter last"
                    )));
                }
            };
        let arbiters = positions
            .iter()
            .map(|at| words[*at].parse())
            .collect::<Result<_, _>>()?;
        positions
            .iter()
            .rev()
            .for_each(|at| drop(words.remove(*at)));
        Ok(Rewritten {
            words,
            arbiters,
            has_triples: kind == "arbiter",
        })
    }

    /// Rewrites the `add-brick` arguments `words` for `volume`, without GlusterFS's arbiter keyword
    /// and arbiter bricks. As in GlusterFS, the new sets of a volume with arbiters need no keyword.
    pub fn for_volume(words: &[String], volume: &Volume) -> Result<Self, Failure> {
        let bricks = words.iter().filter(|it| it.contains(":/")).count();
        let has_triples = volume.replica == 2
            && volume.options.contains_key(ARBITER_KEY)
            && bricks > 0
            && bricks % 3 == 0;
        match position(words) {
            Some(_) if volume.replica != 2 => {
                Err(Failure("an arbiter needs a volume of replica 2".to_owned()))
            }
            None if has_triples && !words.iter().any(|it| it == "replica") => Self::new(
                &[&["replica", "3", "arbiter", "1"].map(str::to_owned), words].concat(),
                0,
            ),
            None if has_triples && words.windows(2).any(|it| it == ["replica", "3"]) => {
                Self::new(&[&["arbiter", "1"].map(str::to_owned), words].concat(), 0)
            }
            Some(_) | None => Self::new(words, if has_triples { 0 } else { volume.sets.len() }),
        }
    }

    /// Returns whether all bricks on the command line were arbiters, so that no data brick is left
    /// to add.
    pub fn adds_no_replica(&self) -> bool {
        !self.arbiters.is_empty() && !self.words.iter().any(|it| it.contains(":/"))
    }

    /// Checks that the host of each arbiter brick on the command line is a peer of the pool.
    pub async fn check_witnesses(&self, session: &Session<'_>) -> Result<(), Failure> {
        if !self.arbiters.is_empty() {
            resolve_brick_hosts(
                &Vec::from_iter(session.view().await?.peers.into_values()),
                self.arbiters.clone(),
            )
            .await?;
        }
        Ok(())
    }

    /// Prints a note that the arbiter bricks are not used. If every third brick was an arbiter,
    /// also records that in an option of the volume `name`, so that a later `add-brick` reads its
    /// bricks the same way.
    pub async fn conclude(&self, name: &str, session: &Session<'_>) {
        let request = VolumeSetRequest {
            volume: name.to_owned(),
            options: [(ARBITER_KEY.to_owned(), "on".to_owned())].into(),
        };
        let mark = async {
            session
                .call(session.client().await?.volume_set(request))
                .await
        };
        if self.has_triples && !mark.await.is_ok_and(|it| !it.failed) {
            print_status("Note: give add-brick only pairs of data bricks.");
        }
        if !self.arbiters.is_empty() {
            let unused = Vec::from_iter(self.arbiters.iter().map(BrickSpec::to_string)).join(", ");
            print_status(&format!(
                "Note: the volume has replica 2, and the pool's other peers are its witnesses. Not used: {unused}."
            ));
        }
    }
}

/// Returns the index of `arbiter` or `thin-arbiter` in `words`, if there is one.
fn position(words: &[String]) -> Option<usize> {
    words
        .iter()
        .position(|it| it == "arbiter" || it == "thin-arbiter")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_3_adds_a_set_to_a_marked_volume() {
        let mut volume = Volume {
            replica: 2,
            sets: vec![Default::default(); 3],
            ..Volume::default()
        };
        let words = ["replica", "3", "a:/1", "b:/1", "c:/1"].map(str::to_owned);
        let rewrite = |volume: &Volume| Rewritten::for_volume(&words, volume).unwrap().words;
        assert_eq!(rewrite(&volume), words);
        volume
            .options
            .insert(ARBITER_KEY.to_owned(), "on".to_owned());
        assert_eq!(rewrite(&volume), ["replica", "2", "a:/1", "b:/1"]);
    }

    #[test]
    fn arbiters_are_left_out() {
        let rewrite = |line: &str, sets| {
            Rewritten::new(&Vec::from_iter(line.split(' ').map(str::to_owned)), sets)
                .map(|it| it.words.join(" "))
        };
        for line in [
            "replica 3 arbiter 1 a:/1 b:/1 c:/1 b:/2 c:/2 a:/2 force",
            "arbiter 1 replica 2 a:/1 b:/1 c:/1 b:/2 c:/2 a:/2 force",
            "replica 2 thin-arbiter 1 a:/1 b:/1 b:/2 c:/2 d:/t force",
        ] {
            assert_eq!(
                rewrite(line, 0).unwrap(),
                "replica 2 a:/1 b:/1 b:/2 c:/2 force"
            );
        }
        assert_eq!(rewrite("replica 3 arbiter 1 c:/1", 1).unwrap(), "replica 2");
        for line in [
            "replica 3 arbiter",
            "replica 4 arbiter 1 a:/1 b:/1 c:/1",
            "replica 3 arbiter 1 a:/1 b:/1",
            "replica 2 thin-arbiter 1 a:/1 b:/1",
            "replica 3 arbiter 1 c:/1 c:/2 c:/3",
        ] {
            assert!(rewrite(line, 3).is_err(), "{line}");
        }
    }
}
