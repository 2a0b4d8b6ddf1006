//! The definition of a volume option, and the parsing of its values.

use mortar_common::values;

use super::InvalidOption;
use super::hosts::{self, HostList};

/// The numeric value of `never`.
pub(super) const NEVER: u64 = u64::MAX;

/// The value type of an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Whole seconds. Accepts `90`, `90s` and `1.5min`.
    Seconds,
    /// The same, or `never`.
    SecondsOrNever,
    /// Whole percent.
    Percent,
    /// Bytes. Accepts `64MiB`, `64M` and `1.5GB`, all as binary units, like GlusterFS.
    Bytes,
    /// A plain number.
    Count,
    /// `on` or `off` (also enable, disable, yes, no, true, false, 1, 0).
    Switch,
    /// One of the listed keywords. The numeric value is its index in the list.
    Keyword(&'static [&'static str]),
    /// A list of hosts in [`HostList`] syntax.
    Hosts,
}

/// The definition of one option. Numbers are in the unit of its kind.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// The full option name, such as `network.ping-timeout`.
    pub key: &'static str,
    /// The value type.
    pub kind: Kind,
    /// Lowest value allowed.
    pub min: u64,
    /// Highest value allowed.
    pub max: u64,
    /// The default value, as it is printed.
    pub default: &'static str,
    /// The description that `volume set help` prints.
    pub description: &'static str,
}

impl Spec {
    /// Parses and range-checks a value of this option. Returns the number in the option's unit, 1
    /// or 0 for a switch, the index of a keyword, or 0 for a valid host list.
    ///
    /// # Errors
    /// Fails for an invalid value, stating what is allowed.
    pub fn parse(&self, text: &str) -> Result<u64, InvalidOption> {
        let read = match self.kind {
            Kind::SecondsOrNever if values::keyword(text) == "never" => return Ok(NEVER),
            Kind::Seconds | Kind::SecondsOrNever => values::duration(text)
                .filter(|it| it.subsec_nanos() == 0)
                .map(|it| it.as_secs()),
            Kind::Percent => text.trim().trim_end_matches('%').trim().parse().ok(),
            Kind::Bytes => values::bytes(text),
            Kind::Count => text.trim().parse().ok(),
            Kind::Switch => values::switch(text).map(u64::from),
            Kind::Keyword(words) => {
                let at = words.iter().position(|word| *word == values::keyword(text));
                at.map(|at| at as u64)
            }
            Kind::Hosts => {
                HostList::parse_strict(text)?;
                Some(0)
            }
        };
        match read {
            Some(value) if (self.min..=self.max).contains(&value) => Ok(value),
            _ => Err(InvalidOption(format!(
                "'{}' is not a valid value for {}: expected {}",
                text.escape_debug(),
                self.key,
                self.range()
            ))),
        }
    }

    /// Validates `text` and returns the form to store. That is `text` itself where possible, so that
    /// configuration tools find what they have set.
    ///
    /// # Errors
    /// Same as [`Spec::parse`].
    pub fn stored_form(&self, text: &str) -> Result<String, InvalidOption> {
        self.parse(text)?;
        let text = text.trim();
        Ok(match self.kind {
            Kind::Keyword(_) => values::keyword(text),
            Kind::Hosts if text.eq_ignore_ascii_case("all") => "*".to_owned(),
            Kind::Hosts if text.eq_ignore_ascii_case("none") => "none".to_owned(),
            _ => text.to_owned(),
        })
    }

    /// Returns a description of the option's allowed values for help and error messages, such as "1
    /// to 60 seconds".
    pub fn range(&self) -> String {
        match self.kind {
            Kind::Switch => "on or off".to_owned(),
            Kind::Keyword(words) => words.join(", "),
            Kind::Hosts => hosts::SYNTAX.to_owned(),
            Kind::Bytes => format!("{} to {} bytes", bytes_text(self.min), bytes_text(self.max)),
            _ => format!("{} to {}{}", self.min, self.max, self.unit_suffix()),
        }
    }

    /// Returns the name of the option's unit for display, such as "seconds".
    pub fn unit(&self) -> &'static str {
        match self.kind {
            Kind::Seconds | Kind::SecondsOrNever => "seconds",
            Kind::Percent => "percent",
            Kind::Bytes => "bytes",
            Kind::Count => "number",
            Kind::Switch => "on/off",
            Kind::Keyword(_) => "word",
            Kind::Hosts => "hosts",
        }
    }

    fn unit_suffix(&self) -> &'static str {
        match self.kind {
            Kind::Seconds => " seconds",
            Kind::SecondsOrNever => " seconds, or never",
            Kind::Percent => " percent",
            Kind::Bytes | Kind::Count | Kind::Switch | Kind::Keyword(_) | Kind::Hosts => "",
        }
    }

    pub(super) fn short(&self) -> &'static str {
        self.key
            .split_once('.')
            .map_or(self.key, |(_, short)| short)
    }
}

fn bytes_text(bytes: u64) -> String {
    if bytes.is_multiple_of(1 << 30) {
        format!("{}GiB", bytes >> 30)
    } else {
        format!("{}MiB", bytes >> 20)
    }
}
