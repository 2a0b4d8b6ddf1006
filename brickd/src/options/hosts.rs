//! Host lists in `auth.allow` syntax: addresses, networks and host names.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use mortar_proto::registry::Volume;

use super::{ACCESS_KEYS, AUTH_ALLOW, AUTH_REJECT, InvalidOption, Spec};

/// A description of the host list syntax, for help and error messages.
pub const SYNTAX: &str = "*, none, or a comma-separated list of addresses (10.0.0.7), networks (10.0.0.0/24, \
     10.0.0.*) and host names";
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
    /// A wildcard pattern: the text before the `*`, including the final dot or colon.
    Prefix(String),
    Name(String),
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
            Some(text_prefix) => Err(InvalidOption(format!(
                "'{text_prefix}*' cannot match any address: use CIDR notation, such as 10.0.0.0/24 \
                 or fd00::/64"
            ))),
        }
    }

    /// Returns the list's wildcard patterns that can never match an IP address, such as `300.*`,
    /// each without its trailing `*`.
    pub fn unmatchable_patterns(&self) -> impl Iterator<Item = &str> {
        let can_match = |text_prefix: &str| {
            let endings = ["1", "1.1", "1.1.1", ":1", "1::1"].into_iter();
            let mut texts = endings.map(|ending| format!("{text_prefix}{ending}"));
            texts.any(|text| {
                let address = text.parse::<IpAddr>();
                address.is_ok_and(|address| address.to_canonical().to_string() == text)
            })
        };
        self.0.iter().filter_map(move |entry| match entry {
            Entry::Prefix(text_prefix) if !can_match(text_prefix) => Some(text_prefix.as_str()),
            Entry::All | Entry::Network { .. } | Entry::Prefix(_) | Entry::Name(_) => None,
        })
    }

    /// Returns the host name entries of the list, which must be resolved before matching.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|entry| match entry {
            Entry::Name(name) => Some(name.as_str()),
            Entry::All | Entry::Network { .. } | Entry::Prefix(_) => None,
        })
    }

    /// Returns whether any entry matches `address`. `resolve` maps a host name to its addresses.
    pub fn contains(&self, address: IpAddr, resolve: &dyn Fn(&str) -> Vec<IpAddr>) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|entry| match entry {
            Entry::All => true,
            Entry::Network {
                address: network,
                prefix_bits,
            } => same_network(*network, address, *prefix_bits),
            Entry::Prefix(text_prefix) => address.to_string().starts_with(text_prefix),
            Entry::Name(name) => resolve(name).contains(&address),
        })
    }
}

impl FromStr for HostList {
    type Err = InvalidOption;

    fn from_str(text: &str) -> Result<Self, InvalidOption> {
        if text.trim() == "none" {
            return Ok(HostList::default());
        }
        let entries: Vec<&str> = text.split(',').collect();
        if entries.len() > ENTRIES_MAX {
            return Err(InvalidOption(format!(
                "the host list has {} entries; at most {ENTRIES_MAX} are allowed",
                entries.len()
            )));
        }
        let entries = entries.into_iter().map(|entry| {
            Entry::parse(entry.trim()).ok_or_else(|| {
                InvalidOption(format!(
                    "'{}' is not a valid host: expected {SYNTAX}",
                    entry.escape_debug()
                ))
            })
        });
        entries.collect::<Result<_, _>>().map(HostList)
    }
}

impl Entry {
    fn parse(text: &str) -> Option<Entry> {
        if text == "*" || text.eq_ignore_ascii_case("all") {
            return Some(Entry::All);
        }
        if let Some(text_prefix) = text.strip_suffix('*') {
            let is_part = |c: char| c.is_ascii_hexdigit() || c == '.' || c == ':';
            let is_whole = text_prefix.ends_with(['.', ':']) && text_prefix.chars().all(is_part);
            return is_whole.then(|| Entry::Prefix(text_prefix.to_ascii_lowercase()));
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

impl fmt::Display for HostList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.0.iter().map(|entry| match entry {
            Entry::All => "*".to_owned(),
            Entry::Network {
                address,
                prefix_bits,
            } => match (address, prefix_bits) {
                (IpAddr::V4(_), 32) | (IpAddr::V6(_), 128) => address.to_string(),
                (address, bits) => format!("{address}/{bits}"),
            },
            Entry::Prefix(text_prefix) => format!("{text_prefix}*"),
            Entry::Name(name) => name.clone(),
        });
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
    fn invalid_entries_are_rejected() {
        for bad in [
            "",
            ",",
            "10.0.0",
            "10.0.0.0/33",
            "10.0.0.0/x",
            "fd00::/129",
            "a b",
            "1*",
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
        fn any_text_is_read_or_refused(text in "[0-9a-f.:*/, g-]{0,40}") {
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
        for text in ["10.0.0.7.*", "010.*", "300.*", "fd00:0001:*", "::ffff:10.*"] {
            assert!(HostList::parse_strict(text).is_err(), "{text}");
            assert!(text.parse::<HostList>().is_ok(), "{text} may be stored");
        }
    }
}
