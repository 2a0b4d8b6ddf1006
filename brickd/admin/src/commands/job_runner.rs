//! Runs the background jobs that the registry's state calls for: those of quotas, snapshots, restores and
//! geo-replication, and the disk planner.
//!
//! The host of a volume's first primary runs its jobs ([`Volume::job_peer`]). A job keeps its progress in
//! the registry or in the volume, so the next such host resumes it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use mortar_proto::registry::{View, Volume};
use tokio::sync::watch;

use super::AdminService;
use super::job_retries::Retries;
use super::quota::deletion::Replicas;
use super::quota::jobs::QuotaJob;
use super::snapshots::upkeep::needs_upkeep;

/// Maximum number of concurrent quota jobs of each kind on one host. The registry's limits bound the others.
const QUOTA_JOBS_MAX: usize = 8;

/// The work of a job.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Task {
    Quota(QuotaJob),
    /// Deletes snapshots, looks for damage, and follows the schedules.
    SnapshotUpkeep,
    /// The restore or clone with this id.
    Restore(u64),
    /// This site's half of the geo-replication session with this id.
    GeoSession(u64),
    /// It belongs to no volume, and acts only while this peer leads the registry.
    Planner,
}

impl Task {
    /// Returns the background tasks that the peer with the id `me` must run for `volume`: quota
    /// jobs, snapshot maintenance, restore jobs and geo-replication sessions.
    fn due(view: &View, volume: &Volume, me: u64) -> Vec<Task> {
        let quota_jobs = QuotaJob::due(view, volume, me).into_iter();
        let mut tasks = Vec::from_iter(quota_jobs.map(Task::Quota));
        if needs_upkeep(volume, me) {
            tasks.push(Task::SnapshotUpkeep);
            tasks.extend(volume.running_restores().map(|it| Task::Restore(it.id)));
            let sessions = volume.geo_sessions().iter();
            tasks.extend(sessions.map(|it| Task::GeoSession(it.id)));
        }
        tasks
    }

    /// Returns the longest pause before a failed attempt of this background task is retried.
    fn pause_max(&self) -> Duration {
        Duration::from_secs(match self {
            // Their attempts are cheap, and Kubernetes waits for them.
            Task::Quota(_) | Task::SnapshotUpkeep | Task::Planner => 3,
            Task::GeoSession(_) => 20,
            Task::Restore(_) => 30,
        })
    }

    /// Returns whether both tasks count against the same limit on concurrent jobs. Only quota jobs
    /// of the same kind do.
    fn competes_with(&self, other: &Task) -> bool {
        matches!((self, other), (Task::Quota(one), Task::Quota(other)) if one.has_kind_of(other))
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Job {
    volume: String,
    task: Task,
}

/// The state of a job on this host.
enum Status {
    Running,
    /// It runs again as soon as it is due and has room, with this backoff.
    Waiting(Retries),
    /// It has succeeded, and does not run again while it stays due.
    Done,
}

/// The jobs that are running, or that have run and are still due.
#[derive(Default)]
struct Jobs(HashMap<Job, Status>);

impl Jobs {
    /// Marks `job` as running and returns its retry backoff. Returns `None` if the job is already
    /// running or done, or if too many quota jobs of its kind are running.
    fn start(&mut self, job: &Job) -> Option<Retries> {
        if matches!(self.0.get(job), Some(Status::Running | Status::Done)) {
            return None;
        }
        let rivals = self.0.iter().filter(|(other, status)| {
            matches!(status, Status::Running) && other.task.competes_with(&job.task)
        });
        if rivals.count() >= QUOTA_JOBS_MAX {
            return None;
        }
        Some(match self.0.insert(job.clone(), Status::Running) {
            Some(Status::Waiting(retries)) => retries,
            Some(Status::Running | Status::Done) | None => Retries::new(job.task.pause_max()),
        })
    }

    /// Returns whether this host has seen all replicas of `volume` in sync during the given
    /// registry `generation`. Each `registry recover` starts a new generation.
    fn replicas_of(&self, volume: &str, generation: u64) -> Replicas {
        let confirmation = Job {
            volume: volume.to_owned(),
            task: Task::Quota(QuotaJob::ConfirmReplicas(generation)),
        };
        match self.0.get(&confirmation) {
            Some(Status::Done) => Replicas::SeenInSync,
            Some(Status::Running | Status::Waiting(_)) | None => Replicas::Unconfirmed,
        }
    }
}

fn due_jobs(view: &View, me: u64) -> HashSet<Job> {
    let jobs = view.volumes.values().flat_map(|volume| {
        let tasks = Task::due(view, volume, me).into_iter();
        tasks.map(|task| Job {
            volume: volume.name.clone(),
            task,
        })
    });
    let planner = (view.level >= brickd_registry::command_levels::DISKS).then(|| Job {
        volume: String::new(),
        task: Task::Planner,
    });
    jobs.chain(planner).collect()
}

impl AdminService {
    /// Runs this host's background jobs until the registry stops.
    pub fn run_jobs(self, mut views: watch::Receiver<Arc<View>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut jobs = Jobs::default();
            let mut running = FuturesUnordered::new();
            loop {
                let view = Arc::clone(&views.borrow_and_update());
                let me = self.registry.local().id;
                // The random order of a new set keeps failing jobs from starving the others.
                let due = due_jobs(&view, me);
                jobs.0
                    .retain(|job, status| matches!(status, Status::Running) || due.contains(job));
                for job in due {
                    if let Some(retries) = jobs.start(&job) {
                        let replicas = jobs.replicas_of(&job.volume, view.generation);
                        running.push(self.run_job(job, me, retries, replicas));
                    }
                }
                tokio::select! {
                    Some((job, status)) = running.next() => { jobs.0.insert(job, status); }
                    changed = views.changed() => if changed.is_err() { return },
                }
            }
        })
    }

    /// Runs the background `job` on this peer, whose id is `me`, and returns the job with its next
    /// status. A quota job makes one attempt, so that other jobs get their turn. Any other job runs
    /// until it ends or this peer is no longer responsible for it.
    async fn run_job(
        &self,
        job: Job,
        me: u64,
        mut retries: Retries,
        replicas: Replicas,
    ) -> (Job, Status) {
        let volume = &job.volume;
        match &job.task {
            Task::Quota(task) => match self.run_quota_job(volume, task, replicas).await {
                Ok(()) if task.runs_once() => return (job, Status::Done),
                Ok(()) => retries.reset(),
                Err(_) => retries.pause(|| true).await,
            },
            Task::SnapshotUpkeep => self.tend_snapshots(volume, me).await,
            Task::Planner => Box::pin(self.run_planner()).await,
            Task::Restore(id) => self.run_restore(volume, *id, me, &mut retries).await,
            Task::GeoSession(id) => Box::pin(self.run_session(volume, *id, &mut retries)).await,
        }
        (job, Status::Waiting(retries))
    }
}
