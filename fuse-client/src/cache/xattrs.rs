//! Cache of extended attributes. An entry is valid while its inode's attribute version is
//! unchanged.
//!
//! Applications query the length of a value first and then the value. Samba reads the same
//! attributes on every access to a file.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;

use super::{Attrs, NodeId};

/// Maximum number of cached entries. At the limit the cache is cleared.
const ANSWERS_MAX: usize = 8_192;
/// Size of the largest value or name list that is cached.
const ANSWER_BYTES_MAX: usize = 1_024;

/// The inode and the attribute name.
type Key = (NodeId, Box<[u8]>);

/// Cached extended attribute values by inode and name. An inode's name list is stored under the
/// empty name.
#[derive(Debug, Default)]
pub struct KnownXattrs {
    answers: Mutex<HashMap<Key, Answer>>,
}

#[derive(Debug)]
struct Answer {
    /// The inode's replica set and attribute counter when the value was requested. The value is at
    /// least that new.
    of: (u32, u64),
    /// `None`: the attribute does not exist.
    value: Option<Bytes>,
}

fn version(attrs: &Attrs) -> (u32, u64) {
    (attrs.home, attrs.attr_counter)
}

impl KnownXattrs {
    /// Returns the cached extended attribute `name` if it was fetched at the version of `attrs`.
    /// `None` is a cache miss; `Some(None)` means that the attribute does not exist.
    pub fn get(&self, node: NodeId, name: &[u8], attrs: &Attrs) -> Option<Option<Bytes>> {
        let answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        let answer = answers.get(&(node, Box::from(name)))?;
        (answer.of == version(attrs)).then(|| answer.value.clone())
    }

    /// Caches an extended attribute, or its absence if `value` is `None`, under the version of
    /// `attrs`, which must predate the request. Skips values over 1 KiB.
    pub fn put(&self, node: NodeId, name: &[u8], attrs: &Attrs, value: Option<Bytes>) {
        if value
            .as_ref()
            .is_some_and(|value| value.len() > ANSWER_BYTES_MAX)
        {
            return;
        }
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        if answers.len() >= ANSWERS_MAX {
            answers.clear();
        }
        // Copy the value: a slice would keep the whole reply buffer in memory.
        let value = value.map(|value| Bytes::copy_from_slice(&value));
        let answer = Answer {
            of: version(attrs),
            value,
        };
        answers.insert((node, Box::from(name)), answer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_holds_until_the_attributes_change() {
        let known = KnownXattrs::default();
        let attrs = |attr_counter| Attrs {
            attr_counter,
            ..Attrs::default()
        };
        let value = Some(Bytes::from_static(b"value"));
        known.put(NodeId(5), b"user.a", &attrs(7), value.clone());
        known.put(NodeId(5), b"user.b", &attrs(7), None);
        assert_eq!(known.get(NodeId(5), b"user.a", &attrs(7)), Some(value));
        assert_eq!(known.get(NodeId(5), b"user.b", &attrs(7)), Some(None));
        assert_eq!(known.get(NodeId(5), b"user.a", &attrs(8)), None);
        assert_eq!(known.get(NodeId(6), b"user.a", &attrs(7)), None);
        let moved = Attrs {
            home: 1,
            ..attrs(7)
        };
        assert_eq!(known.get(NodeId(5), b"user.a", &moved), None);
    }

    #[test]
    fn answers_are_bounded() {
        let known = KnownXattrs::default();
        let attrs = Attrs::default();
        for node in 0..3 * ANSWERS_MAX as u64 {
            known.put(NodeId(node), b"user.a", &attrs, None);
            assert!(known.answers.lock().unwrap().len() <= ANSWERS_MAX);
        }
        let long = Bytes::from(vec![0; ANSWER_BYTES_MAX + 1]);
        known.put(NodeId(1), b"user.long", &attrs, Some(long));
        assert_eq!(known.get(NodeId(1), b"user.long", &attrs), None);
    }
}
