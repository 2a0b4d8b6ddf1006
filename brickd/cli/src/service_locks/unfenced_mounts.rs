//! Warns of the mounts on which the late writes of a command would not be refused.

use mortar_proto::service_locks::ServiceLockFencing;
use rustix::io::Errno;

use super::super::print_status;
use super::mounts::{self, Answer};

/// Prints a warning for each Mortar mount on which the command's writes would not be refused after
/// it has lost the lock `name` of `pool`.
pub async fn warn(name: &str, pool: u64) {
    for (point, answer) in mounts::ask(mounts::points(), &ServiceLockFencing::xattr(pool)).await {
        if let Some(problem) = problem_of(answer) {
            let point = point.display();
            print_status(&format!(
                "{name}: warning: late writes of the command to {point} {problem}"
            ));
        }
    }
}

fn problem_of(answer: Answer) -> Option<&'static str> {
    Some(match answer.map(|it| ServiceLockFencing::from_value(&it)) {
        Ok(Some(ServiceLockFencing::Effective)) => return None,
        Ok(Some(ServiceLockFencing::Hidden)) => {
            "are not refused, because its client cannot see this process in /proc; mount the \
             volume in this container, share the PID namespace, or exempt the client from hidepid"
        }
        Ok(Some(ServiceLockFencing::Foreign)) => {
            "are not refused, because that volume is in another pool; if the command writes \
             there, take the lock in that pool with --host"
        }
        Ok(None) | Err(Errno::NODATA | Errno::OPNOTSUPP) => {
            "are not refused, because its client runs an older release; upgrade that client"
        }
        Err(Errno::TIMEDOUT) => {
            "may not be refused, because its client does not answer; see the log of that mount"
        }
        // The command cannot use this mount either.
        Err(_) => return None,
    })
}
