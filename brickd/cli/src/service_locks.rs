//! `mortar lock` and `mortar member`, built on service locks: leased names in the registry that expire
//! unless their holder renews them.

mod child;
mod descendants;
mod mounts;
mod renewal;
mod service;
mod supervisor;
mod unfenced_mounts;
mod writeback;

use std::process::ExitCode;
use std::time::Duration;

use mortar_proto::data::ServiceLockRef;
use mortar_proto::registry::{ServiceLock, ServiceLockKind};
use serde_json::{Value, json};
use tokio::task::LocalSet;
use tokio::time::Instant;

use super::grammar::{Cli, Command, Global, Holder, Lock, MemberCommand};
use super::{Failure, Report, print_status};
use child::{ChildCommand, Signals};
use renewal::{GrantedLock, LockRenewer, PoolClient};
use service::{STOP_PERCENT, Service, ServiceExit};

pub use child::kill_on_parent_exit;

/// Interval between polls of a held lock.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before rejoining a group, or before retrying a lock while the pool is unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs the long-lived commands that hold a lease in the registry: `mortar lock -- COMMAND` (and
/// its internal supervisor process) and `mortar member join`. Returns the exit status, or `None` if
/// `cli` is any other command.
pub fn run_holding_lock(cli: &Cli) -> Option<Result<ExitCode, Failure>> {
    // A trailing `--` usually means that a shell variable holding the command was empty.
    let lacks_command = std::env::args_os()
        .next_back()
        .is_some_and(|last| last == "--");
    match &cli.command {
        Command::Lock(_) | Command::Member(MemberCommand::Join { .. }) if lacks_command => {
            Some(Err(Failure("missing command after '--'".to_owned())))
        }
        Command::Lock(lock) if !lock.holder.command.is_empty() => {
            Some(block_on_current_thread(run_with_lock(lock, &cli.global)))
        }
        Command::Member(MemberCommand::Join { group, holder }) => {
            Some(block_on_current_thread(join(group, holder, &cli.global)))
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

/// Runs `work` to completion on the calling thread. Child processes must be spawned from this
/// thread, because their parent-death signal fires when the spawning thread exits.
fn block_on_current_thread(
    work: impl Future<Output = Result<ExitCode, Failure>>,
) -> Result<ExitCode, Failure> {
    let runtime = mortar_sys::runtime("cli", 0)
        .map_err(|error| Failure(format!("cannot start the async runtime: {error}")))?;
    LocalSet::new().block_on(&runtime, work)
}

async fn run_with_lock(lock: &Lock, global: &Global) -> Result<ExitCode, Failure> {
    let mut signals = Signals::listen()?;
    let mut pool = PoolClient::new(global);
    // After the lock has been held once, errors are retried until the pool is reachable again.
    let mut has_run = false;
    loop {
        let taken = tokio::select! {
            taken = acquire_lock(&mut pool, lock) => match taken {
                Err(_) if has_run => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                taken => Ok(taken?),
            },
            signal = signals.next() => Err(signal),
        };
        let taken = match taken {
            Ok(taken) => taken,
            Err(signal) => {
                pool.release_pending().await;
                return Ok(child::signal_exit_code(signal));
            }
        };
        let id = taken.id;
        let mut renewer = LockRenewer::start(pool.clone(), taken, lock.holder.ttl);
        let takeover = tokio::select! {
            takeover = take_over(&pool, lock, id, &renewer) => takeover,
            signal = signals.next() => {
                renewer.release().await;
                return Ok(child::signal_exit_code(signal));
            }
        };
        let service_lock = match takeover {
            Takeover::Complete(service_lock) => service_lock,
            Takeover::Failed(why) => {
                renewer.release().await;
                if lock.wait.is_some() && !has_run {
                    return Err(Failure(format!("lock: failed: {why}")));
                }
                print_status(&format!("{}: waiting: {why}", lock.name));
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };
        let service =
            match Service::start(&lock.holder.command, lock.holder.ttl, Some(service_lock)) {
                Ok(service) => service,
                Err(error) => {
                    renewer.release().await;
                    return Err(Failure(format!(
                        "cannot start the supervisor process for the command: {error}"
                    )));
                }
            };
        has_run = true;
        let exit = service.run(&mut signals, &mut renewer).await;
        for mount in writeback::wait(service_lock, &renewer).await {
            print_status(&format!(
                "{}: a file that the command has opened on {} is still open; writes to it \
                     fail once the lock is released",
                lock.name,
                mount.display()
            ));
        }
        match exit {
            ServiceExit::Exited(status) => {
                renewer.release().await;
                return Ok(status);
            }
            ServiceExit::LockLost(why) => {
                print_status(&format!(
                    "{}: the command was stopped: {why}; it is restarted when the lock is \
                     reacquired",
                    lock.name
                ));
                renewer.release().await;
            }
        }
    }
}

/// The outcome of fencing the former holders of a lock.
enum Takeover {
    /// The command may start. Its own changes are tied to this service lock.
    Complete(ServiceLockRef),
    /// It must not start, for this reason.
    Failed(String),
}

/// Fences the former holders of `lock`, and waits until none of their file system changes can still
/// be applied. Returns `Failed` if `--wait` expires or the lease cannot be renewed. `id` is the
/// lease with which this process holds the lock, and `renewer` renews that lease.
async fn take_over(pool: &PoolClient, lock: &Lock, id: u64, renewer: &LockRenewer) -> Takeover {
    let deadline = lock.wait.map(|wait| Instant::now() + wait);
    let mut last_reported = String::new();
    loop {
        let reply = pool.fence_former_holders(&lock.name, id).await;
        if let Ok(reply) = &reply
            && reply.busy_hosts.is_empty()
        {
            unfenced_mounts::warn(&lock.name, reply.pool).await;
        }
        if renewer.ttl_elapsed_percent() >= STOP_PERCENT {
            return Takeover::Failed("the lock could not be renewed before the start".to_owned());
        }
        let why = match reply {
            Ok(reply) if !reply.old_hosts.is_empty() => format!(
                "a former holder cannot be fenced: upgrade Mortar on {}",
                reply.old_hosts.join(", ")
            ),
            Ok(reply) if reply.busy_hosts.is_empty() => {
                let pool = reply.pool;
                return Takeover::Complete(ServiceLockRef { pool, id });
            }
            Ok(reply) => format!(
                "a change of the former holder is still in progress on {}",
                reply.busy_hosts.join(", ")
            ),
            Err(failure) => failure.0,
        };
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Takeover::Failed(why);
        }
        if last_reported != why {
            print_status(&format!("{}: waiting: {why}", lock.name));
            last_reported = why;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Acquires the pool-wide lock `lock`. While another holder has the lock, prints a "waiting" status
/// message and polls. Fails if the `--wait` timeout expires or an acquire request returns an error.
async fn acquire_lock(pool: &mut PoolClient, lock: &Lock) -> Result<GrantedLock, Failure> {
    let deadline = lock.wait.map(|wait| Instant::now() + wait);
    let mut last_reported = String::new();
    loop {
        let service_lock = service_lock(ServiceLockKind::Exclusive, &lock.name, &lock.holder);
        let why = match pool.acquire(service_lock).await? {
            Ok(taken) => return Ok(taken),
            Err(why) => why,
        };
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(Failure(format!("lock: failed: {why}")));
        }
        if last_reported != why {
            print_status(&format!("{}: waiting: {why}", lock.name));
            last_reported = why;
        }
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            // If the query fails, assume that the lock is held and poll again.
            let is_held = match pool.list().await {
                Ok(list) => find(&list.locks, ServiceLockKind::Exclusive, &lock.name)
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
    let mut pool = PoolClient::new(global);
    let service_lock = || service_lock(ServiceLockKind::Member, group, holder);
    let refused = |why| Failure(format!("member join: failed: {why}"));
    let taken = pool.acquire(service_lock()).await?.map_err(refused)?;
    let mut renewer = LockRenewer::start(pool.clone(), taken, holder.ttl);
    let mut program = match holder.command.is_empty() {
        true => None,
        false => match ChildCommand::start(&holder.command) {
            Ok(program) => Some(program),
            Err((failure, status)) => {
                renewer.release().await;
                print_status(&failure.0);
                return Ok(status);
            }
        },
    };
    loop {
        let ended = tokio::select! {
            status = child::wait_for_exit(&mut program, &mut signals) => Some(status),
            _why = renewer.lost() => None,
        };
        if let Some(status) = ended {
            renewer.release().await;
            return Ok(status);
        }
        // The membership was lost, normally because renewals did not reach the pool in time.
        // Rejoin.
        tokio::time::sleep(RETRY_DELAY).await;
        if let Ok(Ok(taken)) = pool.acquire(service_lock()).await {
            renewer = LockRenewer::start(pool.clone(), taken, holder.ttl);
        }
    }
}

/// Returns who holds the lock `name`, if that is known.
pub async fn holder_of(name: &str, global: &Global) -> Option<String> {
    let list = PoolClient::new(global).list().await.ok()?;
    find(&list.locks, ServiceLockKind::Exclusive, name)
        .next()
        .map(|it| it.holder.clone())
}

/// Runs `mortar lock NAME --free`, which revokes the lock from its holder. A live holder finds out
/// at its next renewal and kills its command. Fails if nobody holds the lock.
pub async fn break_lock(name: &str, global: &Global) -> Result<Report, Failure> {
    let mut pool = PoolClient::new(global);
    let list = pool.list().await?;
    let Some(service_lock) = find(&list.locks, ServiceLockKind::Exclusive, name).next() else {
        return Err(Failure(format!("lock: failed: nobody holds {name}")));
    };
    pool.try_release(service_lock.id).await?;
    Ok(Report::message(format!(
        "lock: success: {name} was revoked from {}",
        service_lock.holder
    )))
}

/// Runs `mortar lock NAME`, which reports the lock's holder. The JSON is `{"lock", "holder",
/// "since_secs", "note"}`; `holder` and `since_secs` are null if the lock is free. Any warning from
/// brickd (`note`) is also printed to standard error.
pub async fn show_lock_holder(name: &str, global: &Global) -> Result<Report, Failure> {
    let list = PoolClient::new(global).list().await?;
    print_status(&list.note);
    let service_lock = find(&list.locks, ServiceLockKind::Exclusive, name).next();
    let text = match service_lock {
        Some(service_lock) => format!("{} holds {name}", service_lock.holder),
        None => format!("nobody holds {name}"),
    };
    let json = json!({
        "lock": name,
        "holder": service_lock.map(|it| &it.holder),
        "since_secs": service_lock.map(|it| it.since_secs),
        "note": list.note,
    });
    Ok(Report::new(text, json))
}

/// Runs `mortar member list`, which lists the members of `group`, oldest first. Members with the
/// same name, as after a restart, are listed once. The JSON is `{"group", "members": [{"name",
/// "since_secs"}], "note"}`.
pub async fn list(group: &str, global: &Global) -> Result<Report, Failure> {
    let list = PoolClient::new(global).list().await?;
    print_status(&list.note);
    let mut members: Vec<&ServiceLock> = Vec::new();
    for service_lock in find(&list.locks, ServiceLockKind::Member, group) {
        if !members
            .iter()
            .any(|known| known.holder == service_lock.holder)
        {
            members.push(service_lock);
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

fn find<'a>(
    service_locks: &'a [ServiceLock],
    kind: ServiceLockKind,
    name: &str,
) -> impl Iterator<Item = &'a ServiceLock> {
    let is_match =
        move |service_lock: &&ServiceLock| service_lock.kind() == kind && service_lock.name == name;
    service_locks.iter().filter(is_match)
}

fn service_lock(kind: ServiceLockKind, name: &str, holder: &Holder) -> ServiceLock {
    let host = || {
        let system = rustix::system::uname();
        system.nodename().to_string_lossy().into_owned()
    };
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    ServiceLock {
        id: mortar_common::ids::random_id(),
        kind: kind.into(),
        name: name.to_owned(),
        holder: holder.name.clone().unwrap_or_else(host),
        ttl_ms: holder.ttl.as_millis() as u64,
        since_secs: since.as_secs() as i64,
    }
}
