//! The signals that stop brickd.

use std::io;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// SIGTERM and SIGINT. Until they are caught they end the process, also if a disk hangs its start.
#[derive(Default)]
pub struct StopSignals(Option<Signals>);

impl StopSignals {
    /// Catches the signals from now on.
    pub fn catch(&mut self) -> io::Result<()> {
        if self.0.is_none() {
            self.0 = Some(Signals::new([SIGTERM, SIGINT])?);
        }
        Ok(())
    }

    /// Returns whether a signal was caught since the last call.
    pub fn has_arrived(&mut self) -> bool {
        self.0.as_mut().and_then(|it| it.pending().next()).is_some()
    }

    /// Blocks until a signal arrives.
    pub fn wait(mut self) -> io::Result<()> {
        self.catch()?;
        if let Some(signals) = &mut self.0 {
            signals.forever().next();
        }
        Ok(())
    }
}
