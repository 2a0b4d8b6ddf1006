//! Asks the Mortar mounts that this process sees, by reading a virtual xattr of their mount points.

use std::path::PathBuf;
use std::time::Duration;

use rustix::io::Errno;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// A mount answers from memory. One that takes longer is frozen.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// No answer is longer.
const VALUE_BYTES_MAX: usize = 64;

/// The value of the xattr, or the error of the system call.
pub type Answer = Result<Vec<u8>, Errno>;

/// Returns the mount points of all Mortar mounts that this process sees.
pub fn points() -> Vec<PathBuf> {
    let mut mounts = fuse_client::mounts::all().unwrap_or_default();
    mounts.retain(|it| it.is_mortar());
    mounts.into_iter().map(|it| it.point).collect()
}

/// Reads the xattr `name` of all mount `points` concurrently, and returns each mount point with its
/// result. A mount that does not reply in time yields ETIMEDOUT.
pub async fn ask(points: Vec<PathBuf>, name: &str) -> Vec<(PathBuf, Answer)> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let pending = Vec::from_iter(points.iter().map(|it| read(it.clone(), name.to_owned())));
    let mut answers = Vec::new();
    for (point, answer) in points.into_iter().zip(pending) {
        let answer = timeout_at(deadline, answer).await.ok().and_then(Result::ok);
        answers.push((point, answer.unwrap_or(Err(Errno::TIMEDOUT))));
    }
    answers
}

/// Starts to read the xattr `name` of the mount point `point`, and returns the channel that
/// receives the result. Uses a thread, because the system call can block.
fn read(point: PathBuf, name: String) -> oneshot::Receiver<Answer> {
    let (sender, answer) = oneshot::channel();
    // A failure drops the sender.
    let _detached = mortar_sys::spawn("mount query", move || {
        let mut value = [0; VALUE_BYTES_MAX];
        let len = rustix::fs::getxattr(&point, name, &mut value[..]);
        let _ = sender.send(len.map(|it| value[..it].to_vec()));
    });
    answer
}
