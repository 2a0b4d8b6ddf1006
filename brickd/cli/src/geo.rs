//! `volume geo-replication`. A peer does the work, so it outlives the command.

mod listing;
mod words;

use std::time::Duration;

use mortar_admin_common::geo_status::{age_secs, stall_of};
use mortar_proto::control::VolumeGeoRequest;
use mortar_proto::control::volume_geo_request::What;
use mortar_proto::registry::GeoRole::{
    GeoDemoted, GeoDemoting, GeoOpening, GeoPrimary, GeoSecondary,
};
use mortar_proto::registry::GeoState::{GeoCreated, GeoPaused, GeoStarted, GeoStopped};
use mortar_proto::registry::{GeoSession, Volume};
use serde_json::json;

use self::words::Config;
use crate::gluster::xml::Element;
use crate::session::Session;
use crate::snapshot::volumes;
use crate::{Failure, Report, print_status};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The command stops waiting for a session that has been stalled for this long in all.
const STALL_MAX: Duration = Duration::from_secs(45);
const STALL_SHOWN_AFTER: Duration = Duration::from_secs(3);
const USAGE: &str = "expected VOLUME [HOST::VOLUME] and then accept, create, start, stop, pause, resume, status, config, promote, demote or delete: see --help for their arguments";

pub struct Flags {
    pub token: Option<String>,
    pub wait: bool,
}

/// A command on one session.
struct Command<'a> {
    session: &'a Session<'a>,
    name: &'a str,
    other: String,
    force: bool,
}

pub async fn run(words: &[String], flags: Flags, session: &Session<'_>) -> Result<Report, Failure> {
    execute(words, flags, session)
        .await
        .map_err(|why| Failure(format!("{why}\ngeo-replication command failed")))
}

async fn execute(words: &[String], flags: Flags, session: &Session<'_>) -> Result<Report, Failure> {
    let mut words = Vec::from_iter(words.iter().map(String::as_str));
    let other = words::take_other_site(&mut words);
    let other = other.as_deref();
    let (name, words) = match &words[..] {
        all @ (["status"] | ["status", "detail"] | []) => (None, all),
        [name, rest @ ..] => (Some(*name), rest),
    };
    if flags.token.is_some() && words.first() != Some(&"create")
        || flags.wait && words != ["config", "checkpoint", "now"]
    {
        return Err(Failure(USAGE.to_owned()));
    }
    let view = session.view().await?;
    let all = volumes(&view, name)?
        .into_iter()
        .flat_map(|volume| volume.geo_sessions().iter().map(move |it| (volume, it)));
    let mut selected = Vec::from_iter(all);
    if let Some(other) = other {
        selected = words::sessions_with(other, selected).await;
    }
    let (name, (words, force)) = (
        name.unwrap_or_default(),
        words
            .strip_suffix(&["force"])
            .map_or((words, false), |it| (it, true)),
    );
    let command = |other: String| Command {
        session,
        name,
        other,
        force,
    };
    let missing = || {
        Failure(format!(
            "No active geo-replication sessions for {name}{}: see 'mortar volume geo-replication status'",
            other
                .map(|it| format!(" and {}", it.escape_debug()))
                .unwrap_or_default()
        ))
    };
    match (words, other, &selected[..]) {
        (["accept"], Some(other), _) => command(other.to_owned()).accept().await,
        (["create", rest @ ..], Some(other), _) if words::are_ssh_options(rest) => {
            command(other.to_owned()).create(flags.token).await
        }
        (["accept" | "create", ..] | [], ..) => Err(Failure(USAGE.to_owned())),
        (_, Some(_), []) => Err(missing()),
        (["status"], ..) => Ok(listing::status(&view, &selected)),
        (["status", "detail"], ..) => listing::detail(&view, &selected, session).await,
        (["config", rest @ ..], _, [(_, known)]) => {
            command(known.other()).config(known, rest, &flags).await
        }
        (_, _, [(_, known)]) => command(known.other()).act(known, words).await,
        (_, _, []) => Err(missing()),
        (_, _, _) => Err(Failure(format!(
            "volume {name} has several sessions: name one as HOST::VOLUME"
        ))),
    }
}

/// Returns a warning, which begins with a line break, if a promotion of `volume` would give it its
/// own state from before its demotion, although the other site of `session` has been the primary
/// since. Returns "" otherwise.
fn own_state_caveat(volume: &Volume, session: &GeoSession) -> String {
    let shown = volume.shown_round().and_then(|it| it.round);
    let is_following = matches!(session.role(), GeoDemoting | GeoDemoted | GeoSecondary);
    if !is_following || session.other_role() != GeoPrimary || shown.is_some_and(|it| it.is_copy) {
        return String::new();
    }
    let name = &volume.name;
    let mut copies = volume
        .ready_snapshots()
        .filter(|it| it.name.starts_with("before-promote-"));
    let cure = copies.next_back().map(|it| {
        format!(
            " If they are a drill's, go back to the last copy: run 'mortar volume stop {name}', \
             'mortar snapshot restore {}' and 'mortar volume start {name}'.",
            it.name
        )
    });
    format!(
        "\nWarning: no round has completed since its demotion, so its files are its own, and no \
         copy of {}.{}",
        session.other(),
        cure.unwrap_or_default()
    )
}

impl Command<'_> {
    async fn send(&self, what: What) -> Result<String, Failure> {
        let is_name = |it: &str| {
            !it.is_empty()
                && it
                    .chars()
                    .all(|it| it.is_ascii_alphanumeric() || "-_".contains(it))
        };
        let (host, other) = self
            .other
            .rsplit_once("::")
            .filter(|it| is_name(it.1))
            .ok_or_else(|| {
                Failure(format!(
                    "'{}' names no volume: give HOST::VOLUME",
                    self.other.escape_debug()
                ))
            })?;
        let request = VolumeGeoRequest {
            volume: self.name.to_owned(),
            host: host.to_owned(),
            other: other.to_owned(),
            force: self.force,
            what: Some(what),
        };
        let done = self
            .session
            .call(self.session.client().await?.volume_geo(request))
            .await?;
        if done.failed {
            Err(Failure(done.message))
        } else {
            Ok(done.message)
        }
    }

    fn success(&self, verb: &str) -> Report {
        self.success_with(verb, "")
    }

    fn success_with(&self, verb: &str, note: &str) -> Report {
        let xml = Element::new("geoRep")
            .field("primary", self.name)
            .field("secondary", &self.other);
        let mut text = format!(
            "{verb} geo-replication session between {} & {} has been successful",
            self.name, self.other
        );
        if !note.is_empty() {
            text.push('\n');
            crate::gluster::Dialect::current().add_note(&mut text, note);
        }
        Report::message(text).and_xml(Some(xml))
    }

    fn confirm(&self, consequence: &str) -> Result<(), Failure> {
        self.session.prompter().confirm(
            "volume geo-replication",
            &format!("{consequence} Do you want to continue?"),
        )
    }

    async fn current(&self) -> Result<(Volume, GeoSession), Failure> {
        let volume = volumes(&self.session.view().await?, Some(self.name))?[0].clone();
        let known = volume
            .geo_sessions()
            .iter()
            .find(|it| it.other() == self.other)
            .cloned();
        Ok((
            volume,
            known.ok_or_else(|| Failure("the session has been deleted".to_owned()))?,
        ))
    }

    /// Polls the geo-replication session, and prints its progress, until `is_done` holds. Returns
    /// the volume and the session. Fails if the session is stalled for too long; the error then
    /// ends with the sentence `afterwards`.
    async fn follow(
        &self,
        afterwards: &str,
        is_done: impl AsyncFn(&GeoSession) -> Result<bool, Failure>,
    ) -> Result<(Volume, GeoSession), Failure> {
        let (mut stalled, mut shown) = (Duration::ZERO, None);
        loop {
            let (volume, known) = self.current().await?;
            if is_done(&known).await? {
                return Ok((volume, known));
            }
            if let Some(why) = stall_of(&volume, &known) {
                stalled += POLL_INTERVAL;
                if stalled == STALL_SHOWN_AFTER {
                    print_status(&format!("stalled: {why}"));
                }
                if stalled > STALL_MAX {
                    return Err(Failure(format!("{why}. {afterwards}")));
                }
            }
            if let Some(cost) = known
                .report()
                .running
                .filter(|it| shown.replace(*it) != Some(*it))
            {
                print_status(&format!("copying: {}", listing::progress_of(cost)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the volume's demotion to a geo-replication secondary has ended. Returns a note
    /// that names the snapshot of the volume's own last state, or "" if there is none. Fails if the
    /// demotion was taken back.
    async fn await_demotion(&self) -> Result<String, Failure> {
        let (volume, known) = self
            .follow("The demotion continues", async |it| {
                Ok(it.role() != GeoDemoting)
            })
            .await?;
        if [GeoOpening, GeoPrimary].contains(&known.role()) {
            return Err(Failure("the demotion has been taken back".to_owned()));
        }
        let kept = volume
            .ready_snapshots()
            .find(|it| it.name == known.safety_name());
        Ok(kept.map(|it| format!("The snapshot {} keeps the volume's own last state. Delete it when you no longer need it.", it.name)).unwrap_or_default())
    }

    async fn accept(&self) -> Result<Report, Failure> {
        if self.force {
            self.confirm(&format!(
                "Volume {} becomes a read-only copy of {}, whose files replace its own, even newer \
                 ones. A snapshot keeps its present state. Any earlier token is revoked.",
                self.name, self.other
            ))?;
        }
        let was_secondary = volumes(&self.session.view().await?, Some(self.name))?[0]
            .as_secondary()
            .is_some();
        let (token, note) = (
            self.send(What::Accept(true)).await?,
            self.await_demotion().await?,
        );
        if !was_secondary {
            print_status(&note);
        }
        Ok(Report::new(token.clone(), json!({ "token": token })))
    }

    async fn create(&self, token: Option<String>) -> Result<Report, Failure> {
        let other = self.other.rsplit("::").next().unwrap_or_default();
        let token = token.ok_or_else(|| Failure(format!("Mortar needs a token instead of ssh keys: on the secondary, run 'mortar volume geo-replication {other} accept HOST::{}', and add --token here", self.name)))?;
        let token = match token.as_str() {
            "-" => crate::enrollment::read_token("-".as_ref())?
                .trim()
                .to_owned(),
            _ => token,
        };
        let warning = self.send(What::Create(token)).await?;
        Ok(self.success_with("Creating", &warning))
    }

    async fn act(mut self, known: &GeoSession, words: &[&str]) -> Result<Report, Failure> {
        let state = known.settings().state();
        let (verb, next, from) = match words {
            ["start"] => ("Starting", GeoStarted, &[GeoCreated, GeoStopped][..]),
            ["stop"] => ("Stopping", GeoStopped, &[GeoStarted, GeoPaused][..]),
            ["pause"] => ("Pausing", GeoPaused, &[GeoStarted][..]),
            ["resume"] => ("Resuming", GeoStarted, &[GeoPaused][..]),
            ["delete"] | ["delete", "reset-sync-time"] => {
                self.send(What::Delete(true)).await?;
                print_status(&format!(
                    "The session's snapshots here are freed. {} keeps its files and snapshots. If it \
                     is still a secondary, it stays read-only: run 'promote force' and 'delete force' there to use it, or delete that volume.",
                    self.other
                ));
                return Ok(self.success("Deleting"));
            }
            ["demote"] => return self.demote().await,
            ["promote"] => return self.promote(known, What::Promote(true)).await,
            ["promote", "as-is"] => return self.promote(known, What::PromoteAsIs(true)).await,
            _ => return Err(Failure(USAGE.to_owned())),
        };
        if !self.force && !from.contains(&state) && known.role() == GeoPrimary {
            let is = match state {
                GeoCreated | GeoStopped => "is not running: 'start' starts it",
                GeoStarted => "is already started",
                GeoPaused => "is paused: 'resume' continues it",
            };
            return Err(Failure(format!(
                "Geo-replication session between {} and {} {is}",
                self.name, self.other
            )));
        }
        self.force &= words == ["start"];
        self.send(What::State(next.into()))
            .await
            .map(|_| self.success(verb))
    }

    async fn demote(&self) -> Result<Report, Failure> {
        self.confirm(&format!("Volume {} becomes read-only, and files that are open there return EIO for good. It follows {} once that is the primary. A snapshot keeps its present state.", self.name, self.other))?;
        self.send(What::Demote(true)).await?;
        Ok(Report::message(format!(
            "Volume {} is now read-only\n{}",
            self.name,
            self.await_demotion().await?
        )))
    }

    async fn promote(&self, known: &GeoSession, order: What) -> Result<Report, Failure> {
        let view = self.session.view().await?;
        let caveat = own_state_caveat(volumes(&view, Some(self.name))?[0], known);
        if order != What::Promote(true) {
            self.confirm(&format!("Volume {} becomes writable as it is. Files may be missing, incomplete, or from different times.", self.name))?;
        } else if self.force {
            let age = age_secs(known).filter(|_| known.role() != GeoDemoting);
            let data = age.map_or("its own last state".to_owned(), |it| {
                format!("data that is {it} s old")
            });
            self.confirm(&format!(
                "Volume {} becomes writable with {data}. This does not stop the writers of {}.{caveat}",
                self.name, self.other
            ))?;
        }
        self.send(order.clone()).await?;
        // The order has no effect until the last round has arrived.
        let is_accepted = async |it: &GeoSession| match [GeoDemoting, GeoDemoted, GeoSecondary]
            .contains(&it.role())
        {
            true => self.send(order.clone()).await.map(|_| false),
            false => Ok(true),
        };
        self.follow("The volume was not promoted", is_accepted)
            .await?;
        let (_, promoted) = self
            .follow("The promotion continues", async |it| {
                Ok(it.role() == GeoPrimary)
            })
            .await?;
        let damage = promoted.report().damage.map(|it| {
            format!(
                ", but is incomplete. These are outdated, missing or damaged, so check them: {it}"
            )
        });
        Ok(Report::message(format!(
            "Volume {} is now the primary{}{}",
            self.name,
            damage.unwrap_or_default(),
            if self.force { &caveat } else { "" }
        )))
    }

    async fn config(
        &self,
        known: &GeoSession,
        words: &[&str],
        flags: &Flags,
    ) -> Result<Report, Failure> {
        let note = match words::config(words)? {
            Config::Show(key) => return Ok(listing::config(known, key)),
            Config::Change(change, note) => self.send(change).await.map(|_| note)?,
            Config::Ignore(note) => note,
        };
        print_status(&note);
        if flags.wait {
            self.follow("The checkpoint stays due", async |it| match it.settings() {
                settings if settings.checkpoint == it.report().checkpoint => Ok(true),
                settings if settings.state() == GeoStarted && it.role() == GeoPrimary => Ok(false),
                _ => Err(Failure(
                    "the session is not running, so the checkpoint stays due: start or resume it"
                        .to_owned(),
                )),
            })
            .await?;
        }
        Ok(Report::message(
            "geo-replication config updated successfully",
        ))
    }
}
