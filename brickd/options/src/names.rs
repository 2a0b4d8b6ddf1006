//! Resolves the option names that an administrator types, and turns a key and a value into the
//! entries to store.

use mortar_common::values;

use super::{InvalidOption, Spec, TABLE, gluster};

/// Maximum edit distance at which a name counts as a misspelling of one of Mortar's options.
const TYPO_DISTANCE_MAX: usize = 2;
/// GlusterFS lists these among the options, but only `volume quota` changes them.
const QUOTA_SWITCHES: [&str; 2] = ["features.quota", "features.inode-quota"];

/// The effect of one `KEY VALUE` pair of `volume set`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The full key and the value to store. A group may store nothing.
    pub entry: Option<(String, String)>,
    /// Tells the administrator what Mortar does instead of a GlusterFS option.
    pub note: Option<String>,
}

/// Validates one `KEY VALUE` pair of `volume set`.
///
/// # Errors
/// Fails for an unknown option or an invalid value.
pub fn assign(key: &str, text: &str) -> Result<Assignment, InvalidOption> {
    if values::keyword(key) == "group" {
        return gluster::assign_group(text);
    }
    match find(key) {
        Ok(spec) => Ok(Assignment {
            entry: Some((spec.key.to_owned(), spec.stored_form(text)?)),
            note: None,
        }),
        Err(_) => gluster::assign(stored_key(key)?, text),
    }
}

/// Returns the key under which the option `key` is stored: one of Mortar's, or an accepted one of
/// GlusterFS.
///
/// # Errors
/// Same as [`find`].
pub fn stored_key(key: &str) -> Result<String, InvalidOption> {
    find(key)
        .map(|spec| spec.key.to_owned())
        .or_else(|unknown| {
            let key = values::keyword(key);
            let is_typo = |spec: &Spec| edit_distance(&key, spec.key) <= TYPO_DISTANCE_MAX;
            let is_accepted = gluster::accepts(&key) && !TABLE.iter().any(is_typo);
            is_accepted.then_some(key).ok_or(unknown)
        })
}

/// Looks up a volume option by its full name, or by the part after the dot if that is unambiguous.
///
/// # Errors
/// Fails for an unknown option. The message suggests a similar name, if there is one.
pub fn find(key: &str) -> Result<&'static Spec, InvalidOption> {
    let key = &values::keyword(key);
    if let Some(spec) = TABLE.iter().find(|spec| spec.key == key) {
        return Ok(spec);
    }
    let mut short = TABLE.iter().filter(|spec| spec.short() == key);
    if let (Some(spec), None) = (short.next(), short.next()) {
        return Ok(spec);
    }
    if QUOTA_SWITCHES.contains(&key.as_str()) {
        return Err(InvalidOption(format!(
            "{key} is not a settable option: use 'mortar volume quota NAME enable' or 'disable'"
        )));
    }
    if key == "features.default-soft-limit" {
        return Err(InvalidOption(format!(
            "{key} is not a settable option: use 'mortar volume quota NAME default-soft-limit PERCENT'"
        )));
    }
    if key == "auth.ssl-allow" {
        return Err(InvalidOption(format!(
            "{key} is not a settable option: use 'mortar pool secure' and 'mortar client add'"
        )));
    }
    let guess = nearest(key).map_or_else(
        || "See 'mortar volume set help'.".to_owned(),
        |near| format!("Did you mean {near}?"),
    );
    Err(InvalidOption(format!(
        "option : {} does not exist. {guess}",
        key.escape_debug()
    )))
}

/// Returns the volume option name most similar to the mistyped `key`, as a suggestion. Compares
/// `key` with each name both with and without its prefix (such as `cluster.`). Returns `None` if no
/// name is similar enough or `key` is very long.
fn nearest(key: &str) -> Option<&'static str> {
    /// Longer names get no suggestion, because the cost grows with the length.
    const GUESSED_BYTES_MAX: usize = 64;
    if key.len() > GUESSED_BYTES_MAX {
        return None;
    }
    let near = |spec: &Spec| edit_distance(key, spec.key).min(edit_distance(key, spec.short()) + 1);
    let best = TABLE.iter().min_by_key(|spec| near(spec))?;
    (near(best) <= 3 + key.len() / 4).then_some(best.key)
}

/// Returns the Levenshtein distance between two strings, compared byte by byte.
fn edit_distance(one: &str, other: &str) -> usize {
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (at, left) in one.bytes().enumerate() {
        let mut diagonal = row[0];
        row[0] = at + 1;
        for (col, right) in other.bytes().enumerate() {
            let replaced = diagonal + usize::from(left != right);
            diagonal = row[col + 1];
            row[col + 1] = replaced.min(diagonal + 1).min(row[col] + 1);
        }
    }
    row[other.len()]
}
