//! Bugs that stay in the product's source as named switches. See [`mortar_sys::is_planted`].

use std::sync::LazyLock;

/// Turns on the planted bug of this name.
const BUG: &str = "MORTAR_SIM_BUG";

/// Returns the name of the bug that is turned on in this process.
pub fn selected() -> Option<&'static str> {
    static SELECTED: LazyLock<Option<String>> = LazyLock::new(|| std::env::var(BUG).ok());
    SELECTED.as_deref()
}
