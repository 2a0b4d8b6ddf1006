//! `mortar lock` and `mortar member`, built on claims: leased names in the registry that expire
//! unless their holder renews them.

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

/// Interval between polls of a held lock.
const LOOK_PAUSE: Duration = Duration::from_millis(500);
/// Delay before rejoining a group, or before retrying a lock while the pool is unreachable.
const JOIN_PAUSE: Duration = Duration::from_secs(1);

/// Runs the commands that hold a claim for their lifetime: `mortar lock -- COMMAND`, `mortar member
/// join` and the lock's internal supervisor. Returns the exit status, or `None` if `cli` is any
/// other command.
pub fn hold(cli: &Cli) -> Option<Result<ExitCode, Failure>> {
    // A trailing `--` usually means that a shell variable holding the command was empty.
    let names_none = std::env::args_os()
        .next_back()
        .is_some_and(|last| last == "--");
    match &cli.command {
        Command::Lock(_) | Command::Member(MemberCommand::Join { .. }) if names_none => Some(Err(
            Failure("missing command after '--'".to_owned()),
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

/// Runs `work` on a single-threaded runtime on the calling thread, because a child's parent-death
/// signal fires when the thread that spawned it exits.
fn run_here(work: impl Future<Output = Result<ExitCode, Failure>>) -> Result<ExitCode, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure(format!("cannot start the async runtime: {error}")))?;
    LocalSet::new().block_on(&runtime, work)
}

async fn run_with_lock(lock: &Lock, global: &Global) -> Result<ExitCode, Failure> {
    let mut signals = Signals::listen()?;
    let mut pool = Pool::new(global);
    // After the lock has been held once, errors are retried until the pool is reachable again.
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
                return Err(Failure(format!("cannot start the supervisor process for the command: {error}")));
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

/// Acquires the named lock, polling while another holder has it. Fails if the `--wait` timeout
/// expires.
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
            // If the query fails, assume that the lock is held and poll again.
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
        // The membership was lost, normally because renewals did not reach the pool in time.
        // Rejoin.
        tokio::time::sleep(JOIN_PAUSE).await;
        if let Ok(Ok(taken)) = pool.take(claim()).await {
            keeper = Keeper::start(pool.clone(), taken, holder.ttl);
        }
    }
}

/// Runs `mortar lock NAME --free`, which breaks the lock. A live holder finds out at its next
/// renewal and kills its command.
pub async fn free(name: &str, global: &Global) -> Result<Report, Failure> {
    let mut pool = Pool::new(global);
    let list = pool.list().await?;
    let Some(claim) = find(&list.claims, ClaimKind::ClaimLock, name).next() else {
        return Err(Failure(format!("lock: failed: nobody holds {name}")));
    };
    pool.release(claim.id).await;
    Ok(Report::words(format!(
        "lock: success: {name} was revoked from {}",
        claim.holder
    )))
}

/// Runs `mortar lock NAME`, which reports the lock's holder. The JSON is `{"lock", "holder",
/// "since_secs", "note"}`; `holder` and `since_secs` are null if the lock is free.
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

/// Runs `mortar member list`, which lists the members of `group`, oldest first. A restarted member
/// is listed once. The JSON is `{"group", "members": [{"name", "since_secs"}], "note"}`.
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
