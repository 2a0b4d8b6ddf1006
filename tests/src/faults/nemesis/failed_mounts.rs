//! A mount with `write-behind=full` that has lost changes refuses all further ones. The nemesis replaces it, as
//! its user must.

use super::Nemesis;
use crate::faults::check::{ClientInterval, ErrorCause, ErrorWindow};

/// The time in which a mount has lost changes, up to its replacement.
#[derive(Clone, Copy, Debug)]
pub(in crate::faults) struct FailedMount(ClientInterval);

impl FailedMount {
    /// Returns the time in which the mount may return EIO, or `None` if none of the faults' `windows` explains
    /// its loss.
    pub fn error_window(self, windows: &[ErrorWindow]) -> Option<ErrorWindow> {
        let FailedMount(span) = self;
        let causes = windows.iter().filter(|it| {
            it.cause != ErrorCause::ClientKilled
                && it.span.client == span.client
                && it.span.from <= span.to
                && span.from <= it.span.to
        });
        let from = causes.map(|it| it.span.from).min()?.max(span.from);
        Some(ErrorWindow {
            span: ClientInterval { from, ..span },
            cause: ErrorCause::SessionLost,
        })
    }
}

impl Nemesis<'_> {
    pub(super) fn replace_failed_mounts(&mut self) {
        // A mount may hang after a violation.
        if !self.report.violations.is_empty() {
            return;
        }
        let checked = std::mem::replace(&mut self.mounts_checked, self.history.now());
        for client in self.clients.iter().filter(|it| it.has_failed()) {
            let from = self.history.now();
            // Its workloads keep an ordinary unmount from succeeding.
            client.kill();
            self.report
                .violations
                .extend(client.mount(self.cluster).err());
            let span = ClientInterval {
                client: client.id,
                from,
                to: self.history.now(),
            };
            self.report.log.push(format!(
                "{from} {} has lost changes, and is mounted again",
                client.host
            ));
            self.report.counts.add("mounts that lost changes", 1);
            self.report.failed_mounts.push(FailedMount(ClientInterval {
                from: checked,
                ..span
            }));
            self.report.error_windows.push(ErrorWindow {
                span,
                cause: ErrorCause::ClientKilled,
            });
            self.wait_for_progress("after a new mount", &[]);
        }
    }
}
