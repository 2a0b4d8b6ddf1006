//! Host lists in `auth.allow` syntax: addresses, networks and host names.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use mortar_proto::registry::Volume;
use wildmatch::WildMatch;

use super::{ACCESS_KEYS, AUTH_ALLOW, AUTH_REJECT, InvalidOption, Spec};

/// A description of the host list syntax, for help and error messages.
pub const SYNTAX: &str = "*, none, or a comma-separated list of addresses (10.0.0.7), networks (10.0.0.0/24), \
     patterns (10.0.*.1?) and host names, each with an optional '!'";
/// Maximum number of entries in a list.
const ENTRIES_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 253;
/// The prefix length of an IPv4-mapped IPv6 address.
const MAPPED_BITS: u32 = 96;

/// A list of host patterns that IP addresses are matched against.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct HostList(Vec<Entry>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Entry {
    /// `*`
    All,
    /// A network in CIDR form. A single address has the full prefix length.
    Network {
        address: IpAddr,
        prefix_bits: u32,
    },
    /// A pattern with `*` and `?`, for the text of an address.
    Pattern(String),
    Name(String),
    /// `!ENTRY`: every host that the entry does not match.
    Not(Box<Entry>),
}

impl HostList {
    /// Returns a list that matches every host.
    pub fn all() -> Self {
        HostList(vec![Entry::All])
    }

    /// Parses a host list entered by an administrator. Unlike the parser for stored lists, it
    /// rejects wildcard patterns that no address can match.
    ///
    /// # Errors
    /// Fails with a message that names the invalid entry.
    pub fn parse_strict(text: &str) -> Result<Self, InvalidOption> {
        let list: HostList = text.parse()?;
        let never_matches = list.unmatchable_patterns().next().map(str::to_owned);
        match never_matches {
            None => Ok(list),
            Some(pattern) => Err(InvalidOption(format!(
                "'{pattern}' cannot match any address: use CIDR notation, such as 10.0.0.0/24 \
                 or fd00::/64"
            ))),
        }
    }

    /// Returns whether the host list `text` has a negation, parentheses, or a wildcard pattern that is
    /// no network prefix. The pool level of stored registry commands depends on this.
    pub fn has_extended_syntax(text: &str) -> bool {
        let is_extended = |entry: &Entry| match entry {
            Entry::Not(_) => true,
            Entry::Pattern(pattern) => network_prefix(pattern).is_none(),
            Entry::All | Entry::Network { .. } | Entry::Name(_) => false,
        };
        let has_extended = |list: HostList| list.0.iter().any(is_extended);
        text.contains('(') || text.parse().is_ok_and(has_extended)
    }

    /// Returns the list's wildcard patterns that can never match an IP address, such as `300.*`.
    pub fn unmatchable_patterns(&self) -> impl Iterator<Item = &str> {
        let can_match = |text_prefix: &str| {
            let endings = ["1", "1.1", "1.1.1", ":1", "1::1"].into_iter();
            let mut texts = endings.map(|ending| format!("{text_prefix}{ending}"));
            texts.any(|text| {
                let address = text.parse::<IpAddr>();
                address.is_ok_and(|address| address.to_canonical().to_string() == text)
            })
        };
        let patterns = self.0.iter().filter_map(|entry| match entry.positive() {
            Entry::Pattern(pattern) => Some(pattern.as_str()),
            Entry::All | Entry::Network { .. } | Entry::Name(_) | Entry::Not(_) => None,
        });
        patterns.filter(move |pattern| {
            // The whole components before the first wildcard must begin an address.
            let literal = pattern.split(['*', '?']).next().unwrap_or_default();
            let whole = literal.trim_end_matches(|c: char| c.is_ascii_hexdigit());
            pattern.matches('.').count() > 3 || !whole.is_empty() && !can_match(whole)
        })
    }

    /// Returns the host name entries of the list, which must be resolved before matching.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|entry| match entry.positive() {
            Entry::Name(name) => Some(name.as_str()),
            Entry::All | Entry::Network { .. } | Entry::Pattern(_) | Entry::Not(_) => None,
        })
    }

    /// Returns whether any entry matches `address`. `resolve` maps a host name to its addresses.
    pub fn contains(&self, address: IpAddr, resolve: &dyn Fn(&str) -> Vec<IpAddr>) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|entry| entry.matches(address, resolve))
    }
}

impl FromStr for HostList {
    type Err = InvalidOption;

    fn from_str(text: &str) -> Result<Self, InvalidOption> {
        if text.trim() == "none" {
            return Ok(HostList::default());
        }
        let groups = text.split(',').map(hosts_of_root);
        let groups = groups.collect::<Result<Vec<_>, _>>()?;
        let entries: Vec<&str> = groups.into_iter().flat_map(|it| it.split('|')).collect();
        if entries.len() > ENTRIES_MAX {
            return Err(InvalidOption(format!(
                "the host list has {} entries; at most {ENTRIES_MAX} are allowed",
                entries.len()
            )));
        }
        let parse = |entry: &str| Entry::parse(entry.trim()).ok_or_else(|| invalid_entry(entry));
        let entries = entries.into_iter().map(parse);
        entries.collect::<Result<_, _>>().map(HostList)
    }
}

/// Returns the host list inside GlusterFS's syntax `/(HOST|HOST)`, or `text` itself if it is a
/// plain list. Fails if `text` names a subdirectory instead of `/`, or has a `|` outside that
/// syntax.
fn hosts_of_root(text: &str) -> Result<&str, InvalidOption> {
    match text
        .trim()
        .strip_suffix(')')
        .and_then(|it| it.split_once('('))
    {
        Some(("/", hosts)) => Ok(hosts),
        Some(_) => Err(InvalidOption(format!(
            "'{}' is not supported: Mortar cannot confine hosts to a subdirectory; list the hosts \
             for the whole volume, or give them a volume of their own",
            text.escape_debug()
        ))),
        None if text.contains('|') => Err(invalid_entry(text)),
        None => Ok(text),
    }
}

fn invalid_entry(text: &str) -> InvalidOption {
    let text = text.escape_debug();
    InvalidOption(format!("'{text}' is not a valid host: expected {SYNTAX}"))
}

/// Returns the text before the `*` of an address pattern such as `10.0.*`.
fn network_prefix(pattern: &str) -> Option<&str> {
    let prefix = pattern.strip_suffix('*')?;
    (prefix.ends_with(['.', ':']) && !prefix.contains(['*', '?'])).then_some(prefix)
}

impl Entry {
    fn positive(&self) -> &Entry {
        match self {
            Entry::Not(entry) => entry,
            Entry::All | Entry::Network { .. } | Entry::Pattern(_) | Entry::Name(_) => self,
        }
    }

    fn matches(&self, address: IpAddr, resolve: &dyn Fn(&str) -> Vec<IpAddr>) -> bool {
        match self {
            Entry::All => true,
            Entry::Network {
                address: network,
                prefix_bits,
            } => same_network(*network, address, *prefix_bits),
            Entry::Pattern(pattern) => WildMatch::new(pattern).matches(&address.to_string()),
            Entry::Name(name) => resolve(name).contains(&address),
            Entry::Not(entry) => !entry.matches(address, resolve),
        }
    }

    fn parse(text: &str) -> Option<Entry> {
        match text.strip_prefix('!') {
            Some(rest) => Some(Entry::Not(Box::new(Entry::parse_positive(rest)?))),
            None => Entry::parse_positive(text),
        }
    }

    fn parse_positive(text: &str) -> Option<Entry> {
        if text == "*" || text.eq_ignore_ascii_case("all") {
            return Some(Entry::All);
        }
        if text.contains(['*', '?']) {
            // Letters occur only in IPv6 addresses. A pattern of host names would never match.
            let may_be_ipv6 = text.contains(':') || network_prefix(text).is_some();
            let is_part = |c: char| {
                c.is_ascii_digit() || ".:*?".contains(c) || may_be_ipv6 && c.is_ascii_hexdigit()
            };
            let is_pattern = text.len() <= NAME_BYTES_MAX && text.chars().all(is_part);
            return is_pattern.then(|| Entry::Pattern(text.to_ascii_lowercase()));
        }
        let (address, prefix) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix)),
            None => (text, None),
        };
        if let Ok(address) = address.parse::<IpAddr>() {
            let bits_max = if address.is_ipv4() { 32 } else { 128 };
            let prefix_bits = prefix.map_or(Some(bits_max), |prefix| prefix.parse().ok())?;
            // Clients are compared by their canonical address, so `::ffff:A.B.C.D` means IPv4.
            let is_mapped = address != address.to_canonical() && prefix_bits >= MAPPED_BITS;
            return (prefix_bits <= bits_max).then(|| match is_mapped {
                true => Entry::Network {
                    address: address.to_canonical(),
                    prefix_bits: prefix_bits - MAPPED_BITS,
                },
                false => Entry::Network {
                    address,
                    prefix_bits,
                },
            });
        }
        // A truncated address, such as `10.0.0`, is not a host name.
        let is_name = prefix.is_none()
            && !text.is_empty()
            && text.len() <= NAME_BYTES_MAX
            && text.chars().any(|c| c.is_ascii_alphabetic())
            && text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_'));
        is_name.then(|| Entry::Name(text.to_owned()))
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Entry::All => f.write_str("*"),
            Entry::Network {
                address,
                prefix_bits,
            } => match (address, prefix_bits) {
                (IpAddr::V4(_), 32) | (IpAddr::V6(_), 128) => address.fmt(f),
                (address, bits) => write!(f, "{address}/{bits}"),
            },
            Entry::Pattern(text) | Entry::Name(text) => f.write_str(text),
            Entry::Not(entry) => write!(f, "!{entry}"),
        }
    }
}

impl fmt::Display for HostList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.0.iter().map(Entry::to_string);
        match self.0.is_empty() {
            true => f.write_str("none"),
            false => f.write_str(&entries.collect::<Vec<_>>().join(",")),
        }
    }
}

fn same_network(one: IpAddr, other: IpAddr, prefix_bits: u32) -> bool {
    let bits = |address: IpAddr| match address {
        IpAddr::V4(address) => u128::from(u32::from(address)) << 96,
        IpAddr::V6(address) => u128::from(address),
    };
    let differing_bits = bits(one) ^ bits(other);
    one.is_ipv4() == other.is_ipv4() && differing_bits.leading_zeros() >= prefix_bits
}

/// The access lists that control which hosts may mount a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountAccess {
    /// `auth.allow`.
    pub allow: HostList,
    /// `auth.reject`.
    pub reject: HostList,
}

impl MountAccess {
    /// Returns the `auth.allow` and `auth.reject` lists of `volume`, or `None` if neither is set
    /// and all hosts may mount it. Fails closed: if either list cannot be parsed, the result admits
    /// no host.
    pub fn of(volume: &Volume) -> Option<Self> {
        if !ACCESS_KEYS
            .iter()
            .any(|key| volume.options.contains_key(*key))
        {
            return None;
        }
        // Fail closed: a list from a newer release that cannot be parsed admits no host.
        let list = |spec: &Spec, unreadable: HostList| {
            let text = volume
                .options
                .get(spec.key)
                .map_or(spec.default, String::as_str);
            text.parse().unwrap_or(unreadable)
        };
        Some(MountAccess {
            allow: list(&AUTH_ALLOW, HostList::default()),
            reject: list(&AUTH_REJECT, HostList::all()),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn has(list: &str, address: &str) -> bool {
        let resolve = |name: &str| match name {
            "gfs01" => vec!["10.0.0.7".parse().unwrap()],
            _ => Vec::new(),
        };
        let list: HostList = list.parse().unwrap();
        list.contains(address.parse().unwrap(), &resolve)
    }

    #[test]
    fn hosts_match_by_address_network_and_name() {
        for (list, inside, outside) in [
            ("10.0.0.7", "10.0.0.7", "10.0.0.70"),
            ("10.0.0.0/24, 192.168.1.9", "10.0.0.255", "10.0.1.0"),
            ("10.0.0.*", "10.0.0.255", "10.0.1.0"),
            ("192.168.*", "192.168.7.1", "192.16.8.1"),
            ("10.91.*.*", "10.91.3.4", "10.9.13.4"),
            ("10.91.1*", "10.91.12.4", "10.91.2.1"),
            ("10.*.0.?", "10.3.0.7", "10.3.0.70"),
            ("!10.0.0.*", "10.0.1.7", "10.0.0.7"),
            ("/(10.0.0.1|10.0.0.2),10.0.0.3", "10.0.0.2", "10.0.0.4"),
            ("gfs01,gfs02", "10.0.0.7", "10.0.0.8"),
            ("fd00::/16", "fd00:1::7", "fd01::7"),
            ("10.0.0.0/8", "::ffff:10.0.0.7", "a00::7"),
            ("0.0.0.0/0", "1.2.3.4", "::1"),
        ] {
            assert!(has(list, inside), "{list}: {inside}");
            assert!(!has(list, outside), "{list}: {outside}");
        }
        assert!(has("*", "::1") && !has("none", "::1"));
    }

    #[test]
    fn extended_syntax_is_recognized() {
        let is_extended = HostList::has_extended_syntax;
        assert!(!is_extended("*,10.0.*,fd00:*,10.0.0.0/8,gfs01"));
        for text in ["10.*.*.*", "10.1*", "10.0.0.?", "gfs01,!gfs02", "/(gfs01)"] {
            assert!(is_extended(text), "{text}");
        }
        let refusal = "/dir(10.0.0.7)".parse::<HostList>().unwrap_err().0;
        assert!(refusal.contains("subdirectory"), "{refusal}");
    }

    #[test]
    fn invalid_entries_are_rejected() {
        for bad in [
            "",
            ",",
            "10.0.0",
            "10.0.0.0/33",
            "10.0.0.0/x",
            "fd00::/129",
            "a b",
            "!!10.0.0.7",
            "*.example.com",
            "a|b",
            "gfs*",
            "x/24",
            "10.0.0.256",
        ] {
            let message = bad.parse::<HostList>().unwrap_err().0;
            assert!(message.contains("is not a valid host"), "{bad}: {message}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

        #[test]
        fn any_text_is_read_or_refused(text in "[0-9a-f.:*?!|()/, g-]{0,40}") {
            if let Ok(list) = text.parse::<HostList>() {
                let again: HostList = list.to_string().parse().unwrap();
                prop_assert_eq!(list, again);
            }
        }
    }

    #[test]
    fn entries_are_normalized_and_unmatchable_patterns_rejected() {
        for (text, address) in [
            ("all", "10.0.0.7"),
            ("::ffff:10.0.0.7", "10.0.0.7"),
            ("::ffff:10.0.0.0/120", "::ffff:10.0.0.7"),
            ("FD00:*", "fd00::7"),
            ("10.*", "10.0.0.7"),
        ] {
            let list = HostList::parse_strict(text).unwrap();
            let matches = list.contains(address.parse().unwrap(), &|_| Vec::new());
            assert!(matches, "{text}");
        }
        for text in [
            "10.0.0.7.*",
            "10.0.0.*.*",
            "010.*",
            "300.*",
            "!300.*.1",
            "fd00:0001:*",
            "::ffff:10.*",
        ] {
            assert!(HostList::parse_strict(text).is_err(), "{text}");
            assert!(text.parse::<HostList>().is_ok(), "{text} may be stored");
        }
    }
}
