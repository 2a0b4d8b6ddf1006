//! `mortar lock` and `mortar member`: names in the registry that belong to whoever renews them.

mod descendants;
mod keeper;
mod program;
mod service;
mod supervisor;

use std::process::ExitCode;
use std::time::Duration;

use mortar_proto::registry::{Claim, ClaimKind};
use serde_json::{Value, json};
use tokio::task::LocalSet;
use tokio::time::Instant;

use super::grammar::{Cli, Command, Global, Holder, Lock, MemberCommand};
use super::{Failure, Report, tell};
use keeper::{Keeper, Pool, Taken};
pub use program::dies_with_this_process;
use program::{Program, Signals};
use service::{Ended, Service};

/// Between two looks at whether a lock is free.
const LOOK_PAUSE: Duration = Duration::from_millis(500);
/// Between two tries to be a member again, or to take a lock when the pool did not answer.
const JOIN_PAUSE: Duration = Duration::from_secs(1);

/// Runs a command line that holds something for as long as it runs; `None` = it is another one.
pub fn hold(cli: &Cli) -> Option<Result<ExitCode, Failure>> {
    // A variable that was to hold the command is empty.
    let names_none = std::env::args_os()
        .next_back()
        .is_some_and(|last| last == "--");
    match &cli.command {
        Command::Lock(_) | Command::Member(MemberCommand::Join { .. }) if names_none => Some(Err(
            Failure("say which command to run after '--'".to_owned()),
        )),
        Command::Lock(lock) if !lock.holder.command.is_empty() => {
            Some(run_here(run_with_lock(lock, &cli.global)))
        }
        Command::Member(MemberCommand::Join { group, holder }) => {
            Some(run_here(join(group, holder, &cli.global)))
        }
        Command::Supervise {
            pipe,
            silence_ms,
            command,
        } => {
            let silence = Duration::from_millis(*silence_ms);
            Some(supervisor::run(*pipe, silence, command))
        }
        _ => None,
    }
}

/// All on this thread: the command that is started dies with the thread that started it.
fn run_here(work: impl Future<Output = Result<ExitCode, Failure>>) -> Result<ExitCode, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure(format!("cannot start: {error}")))?;
    LocalSet::new().block_on(&runtime, work)
}

async fn run_with_lock(lock: &Lock, global: &Global) -> Result<ExitCode, Failure> {
    let mut signals = Signals::listen()?;
    let mut pool = Pool::new(global);
    // Who has held it once waits for the pool to come back.
    let mut has_run = false;
    loop {
        let taken = tokio::select! {
            taken = take_lock(&mut pool, lock) => match taken {
                Err(_) if has_run => {
                    tokio::time::sleep(JOIN_PAUSE).await;
                    continue;
                }
                taken => Ok(taken?),
            },
            signal = signals.next() => Err(signal),
        };
        let taken = match taken {
            Ok(taken) => taken,
            Err(signal) => {
                pool.take_nothing().await;
                return Ok(program::status_of(signal));
            }
        };
        let service = match Service::start(&lock.holder.command, lock.holder.ttl) {
            Ok(service) => service,
            Err(error) => {
                pool.release(taken.id).await;
                return Err(Failure(format!("cannot start a process: {error}")));
            }
        };
        has_run = true;
        let mut keeper = Keeper::start(pool.clone(), taken, lock.holder.ttl);
        match service.run(&mut signals, &mut keeper).await {
            Ended::ByItself(status) => {
                keeper.release().await;
                return Ok(status);
            }
            Ended::WithoutLock(why) => {
                tell(&format!("{}: the command was stopped: {why}", lock.name));
                keeper.release().await;
            }
        }
    }
}

/// Waits until the lock is free, and takes it.
async fn take_lock(pool: &mut Pool, lock: &Lock) -> Result<Taken, Failure> {
    let give_up = lock.wait.map(|wait| Instant::now() + wait);
    let mut told = String::new();
    loop {
        let claim = claim(ClaimKind::ClaimLock, &lock.name, &lock.holder);
        let why = match pool.take(claim).await? {
            Ok(taken) => return Ok(taken),
            Err(why) => why,
        };
        if give_up.is_some_and(|give_up| Instant::now() >= give_up) {
            return Err(Failure(format!("lock: failed: {why}")));
        }
        if told != why {
            tell(&format!("{}: waiting: {why}", lock.name));
            told = why;
        }
        loop {
            tokio::time::sleep(LOOK_PAUSE).await;
            let is_late = give_up.is_some_and(|give_up| Instant::now() >= give_up);
            // A peer that cannot be asked now can be asked later.
            let is_held = match pool.list().await {
                Ok(list) => find(&list.claims, ClaimKind::ClaimLock, &lock.name)
                    .next()
                    .is_some(),
                Err(_) => true,
            };
            if is_late || !is_held {
                break;
            }
        }
    }
}

async fn join(group: &str, holder: &Holder, global: &Global) -> Result<ExitCode, Failure> {
    let mut signals = Signals::listen()?;
    let mut pool = Pool::new(global);
    let claim = || claim(ClaimKind::ClaimMember, group, holder);
    let refused = |why| Failure(format!("member join: failed: {why}"));
    let taken = pool.take(claim()).await?.map_err(refused)?;
    let mut keeper = Keeper::start(pool.clone(), taken, holder.ttl);
    let mut program = match holder.command.is_empty() {
        true => None,
        false => match Program::start(&holder.command) {
            Ok(program) => Some(program),
            Err((failure, status)) => {
                keeper.release().await;
                tell(&failure.0);
                return Ok(status);
            }
        },
    };
    loop {
        let ended = tokio::select! {
            status = program::end_of(&mut program, &mut signals) => Some(status),
            _why = keeper.lost() => None,
        };
        if let Some(status) = ended {
            keeper.release().await;
            return Ok(status);
        }
        // The pool did not hear of this member for a while.
        tokio::time::sleep(JOIN_PAUSE).await;
        if let Ok(Ok(taken)) = pool.take(claim()).await {
            keeper = Keeper::start(pool.clone(), taken, holder.ttl);
        }
    }
}

/// `mortar lock NAME --free`: whoever has it, if he lives, ends his command when he next renews it.
pub async fn free(name: &str, global: &Global) -> Result<Report, Failure> {
    let mut pool = Pool::new(global);
    let list = pool.list().await?;
    let Some(claim) = find(&list.claims, ClaimKind::ClaimLock, name).next() else {
        return Err(Failure(format!("lock: failed: nobody holds {name}")));
    };
    pool.release(claim.id).await;
    Ok(Report::words(format!(
        "lock: success: {name} is taken from {}",
        claim.holder
    )))
}

/// `mortar lock NAME`: `{"lock", "holder", "since_secs"}`, the latter two null when it is free.
pub async fn who_holds(name: &str, global: &Global) -> Result<Report, Failure> {
    let list = Pool::new(global).list().await?;
    tell(&list.note);
    let claim = find(&list.claims, ClaimKind::ClaimLock, name).next();
    let text = match claim {
        Some(claim) => format!("{} holds {name}", claim.holder),
        None => format!("nobody holds {name}"),
    };
    let json = json!({
        "lock": name,
        "holder": claim.map(|it| &it.holder),
        "since_secs": claim.map(|it| it.since_secs),
        "note": list.note,
    });
    Ok(Report::new(text, json))
}

/// `mortar member list`: `{"group", "members": [{"name", "since_secs"}], "note"}`, who joined first comes first. Who
/// was started anew is listed once.
pub async fn list(group: &str, global: &Global) -> Result<Report, Failure> {
    let list = Pool::new(global).list().await?;
    tell(&list.note);
    let mut members: Vec<&Claim> = Vec::new();
    for claim in find(&list.claims, ClaimKind::ClaimMember, group) {
        if !members.iter().any(|known| known.holder == claim.holder) {
            members.push(claim);
        }
    }
    let text: String = members
        .iter()
        .map(|it| format!("{}\n", it.holder))
        .collect();
    let members = members
        .iter()
        .map(|it| json!({ "name": it.holder, "since_secs": it.since_secs }));
    let members: Vec<Value> = members.collect();
    let json = json!({ "group": group, "members": members, "note": list.note });
    Ok(Report::new(text, json))
}

fn find<'a>(claims: &'a [Claim], kind: ClaimKind, name: &str) -> impl Iterator<Item = &'a Claim> {
    let is_it = move |claim: &&Claim| claim.kind() == kind && claim.name == name;
    claims.iter().filter(is_it)
}

fn claim(kind: ClaimKind, name: &str, holder: &Holder) -> Claim {
    let host = || {
        let system = rustix::system::uname();
        system.nodename().to_string_lossy().into_owned()
    };
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    Claim {
        id: mortar_common::ids::random_id(),
        kind: kind.into(),
        name: name.to_owned(),
        holder: holder.name.clone().unwrap_or_else(host),
        ttl_ms: holder.ttl.as_millis() as u64,
        since_secs: since.as_secs() as i64,
    }
}
