//! The callback channel, over which the primary queries the client. The primary asks it to flush
//! pending lock releases, or to name the session that will hold an open file after the file
//! migrates to another replica set.
//!
//! The client long-polls with a keepalive, and the primary sends its callback as the reply. A brick
//! of an older release replies at once and never sends a callback.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::data::{Caller, KeepAlive, Op, ReplyStatus, Request, op, result};

use super::Session;
use crate::connection::Connection;
use crate::view::BrickAddress;

/// How long the primary may hold the long poll. Must be shorter than the relay timeout.
const ATTENDS: Duration = Duration::from_secs(2);
/// Timeout for the reply to a long poll.
const PATIENCE: Duration = Duration::from_secs(5);
/// Retry delays: after the primary was unreachable, and after it turned out to run an older
/// release.
const PAUSE: Duration = Duration::from_millis(500);
const PAUSE_OF_OLDER: Duration = Duration::from_secs(10);

/// Polling interval while a new session opens. It is short because a lock callback may follow at
/// once.
const LOOK: Duration = Duration::from_millis(5);
/// A session that is not open after this long has no serving brick, and is polled less often.
const OPENS_WITHIN: Duration = Duration::from_secs(10);

/// The callback connection to the primary, valid for one incarnation of the session.
struct Line {
    to: BrickAddress,
    life: u64,
    connection: Connection,
}

/// A callback from the primary.
struct Question {
    number: u64,
    /// A file that may migrate, and its target replica set.
    moving: Option<(Gfid, SetIndex)>,
}

/// The client's response to the last callback.
#[derive(Clone, Copy, Default)]
struct Answered {
    /// The number of the last callback handled.
    number: u64,
    /// The client's session with the migration target; 0 = none.
    session_there: u64,
}

/// Handles callbacks from a primary on behalf of the mount.
pub trait Attendant: Send {
    /// Blocks until every file close that the kernel has reported so far has been sent to the
    /// primary.
    fn catch_up(&self);
    /// Returns the id of this mount's session with `set`, the target of an open file's migration.
    /// Returns `None` if that session is not open yet.
    fn session_with(&self, set: SetIndex) -> Option<u64>;
}

impl Session {
    /// Spawns the thread that receives the primary's callbacks and passes them to `attendant`.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn attend(self: &Arc<Self>, attendant: impl Attendant + 'static) -> std::io::Result<()> {
        let weak = Arc::downgrade(self);
        std::thread::Builder::new()
            .name("attendant".to_owned())
            .spawn(move || attend(&weak, &attendant))?;
        Ok(())
    }

    /// Records that a file may migrate to the replica set `to`, and returns the id of this mount's
    /// session with that set. Returns 0 if the migration is declined or there is no such session.
    fn answer_move(&self, (gfid, to): (Gfid, SetIndex), attendant: &dyn Attendant) -> u64 {
        let there = (self.holdings.may_move(gfid, to)).then(|| attendant.session_with(to));
        there.flatten().unwrap_or(0)
    }
}

fn attend(weak: &Weak<Session>, attendant: &dyn Attendant) {
    let (mut line, mut answered) = (None, Answered::default());
    let started = Instant::now();
    while let Some(session) = weak.upgrade().filter(|session| !session.is_closing()) {
        let is_new = started.elapsed() < OPENS_WITHIN;
        let rest = if is_new { LOOK } else { PAUSE };
        if !session.is_open() {
            session.route.sleep(rest);
            continue;
        }
        let began = Instant::now();
        match wait_for_question(&session, &mut line, answered) {
            Some(Some(question)) if question.number > answered.number => {
                attendant.catch_up();
                let moving = question.moving;
                answered = Answered {
                    number: question.number,
                    session_there: moving.map_or(0, |it| session.answer_move(it, attendant)),
                };
            }
            Some(Some(_)) => {}
            Some(None) => pause(&session, began, PAUSE_OF_OLDER),
            None => {
                line = None;
                pause(&session, began, rest);
            }
        }
    }
}

/// Long-polls the primary and returns its latest callback. Returns `Some(None)` if the primary runs
/// an older release without callbacks, and `None` if the poll failed.
fn wait_for_question(
    session: &Session,
    line: &mut Option<Line>,
    answered: Answered,
) -> Option<Option<Question>> {
    let set = session.set_seen()?;
    let (primary, heard_ms_ago) = session.route.heard();
    let to = set
        .bricks
        .iter()
        .find(|brick| Some(brick.brick) == primary)?;
    let life = session.life().id();
    let gives_up = Instant::now() + PATIENCE;
    let is_there = |line: &Line| line.life == life && line.to.brick == to.brick;
    if !line.as_ref().is_some_and(is_there) {
        let give_up = || Instant::now() >= gives_up || session.is_closing();
        *line = Some(Line {
            to: to.clone(),
            life,
            connection: session.connect(&set, to, life, &give_up).ok()?,
        });
    }
    let keepalive = KeepAlive {
        primary: to.brick.0,
        heard_ms_ago: heard_ms_ago.min(u64::from(u32::MAX)) as u32,
        attend_ms: ATTENDS.as_millis() as u32,
        answered: answered.number,
        session_there: answered.session_there,
        times: Vec::new(),
    };
    let request = Request {
        session: life,
        caller: Some(Caller::default()),
        ops: vec![Op {
            op: Some(op::Op::Keepalive(keepalive)),
        }],
        ..Default::default()
    };
    // Also stop waiting when the client learns of a new primary.
    let give_up = || {
        Instant::now() >= gives_up
            || session.is_closing()
            || session.route.heard().0 != Some(to.brick)
    };
    let connection = &mut line.as_mut()?.connection;
    let (reply, _) = connection.exchange(&request, &[], &give_up).ok()?;
    if reply.status() != ReplyStatus::ReplyOk {
        return None;
    }
    let answer = reply.results.first()?;
    let moving = answer.objects.first().and_then(|object| {
        let to = SetIndex::of_home(object.home)?;
        Some((object.gfid?, to))
    });
    match answer.ok {
        Some(result::Ok::Count(number)) => Some(Some(Question { number, moving })),
        _ => Some(None),
    }
}

fn pause(session: &Session, began: Instant, time: Duration) {
    while began.elapsed() < time && !session.is_closing() {
        session.route.sleep(time.saturating_sub(began.elapsed()));
    }
}
