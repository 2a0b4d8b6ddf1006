//! Global variables of which each simulated process has its own.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use crate::Mutex;
use crate::simulation::simulator;

/// A value that is created on first use, once per process.
pub struct ProcessLocal<T: 'static> {
    create: fn() -> T,
    real: OnceLock<T>,
    /// By process id.
    simulated: Mutex<BTreeMap<u32, &'static T>>,
}

impl<T> ProcessLocal<T> {
    /// Declares a per-process variable whose value `create` initializes.
    pub const fn new(create: fn() -> T) -> Self {
        ProcessLocal {
            create,
            real: OnceLock::new(),
            simulated: Mutex::new(BTreeMap::new()),
        }
    }
}

impl<T> std::ops::Deref for ProcessLocal<T> {
    type Target = T;

    fn deref(&self) -> &T {
        if simulator().is_none() {
            return self.real.get_or_init(self.create);
        }
        let mut values = self.simulated.lock();
        let value = values.entry(std::process::id());
        value.or_insert_with(|| Box::leak(Box::new((self.create)())))
    }
}
