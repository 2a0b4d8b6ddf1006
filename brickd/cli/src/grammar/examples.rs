//! The examples in the help of each command.

use clap::Command;

/// Each example belongs to the command with which it begins.
const EXAMPLES: &str = include_str!("examples.txt");
/// Stands in for the description of the global options, which would fill most of each page.
const GLOBAL_OPTIONS: &str = "Global options, such as --json and --host: see 'mortar --help'.";

/// Adds the examples to `command`, whose full name is `path`, and to its subcommands.
pub fn add(mut command: Command, path: &str) -> Command {
    let is_own = |line: &&str| {
        line.strip_prefix(path)
            .is_some_and(|it| it.is_empty() || it.starts_with(' '))
    };
    if path.contains(' ') {
        let count_max = if command.has_subcommands() {
            1
        } else {
            usize::MAX
        };
        let own = EXAMPLES.lines().filter(is_own).take(count_max);
        let examples = String::from_iter(own.flat_map(|it| ["  ", it, "\n"]));
        let notes = command
            .get_after_help()
            .map(|it| format!("{it}\n\n"))
            .unwrap_or_default();
        command = command
            .after_help(format!("{notes}Example:\n{examples}\n{GLOBAL_OPTIONS}"))
            .mut_args(|it| match it.is_global_set() {
                true => it.hide(true),
                false => it,
            });
    }
    command.mut_subcommands(|it| match it.get_name() {
        "help" => it,
        name => {
            let path = format!("{path} {name}");
            add(it, &path)
        }
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::grammar::Cli;

    #[test]
    fn each_command_has_an_example_that_parses() {
        for example in EXAMPLES.lines() {
            let quoted = example.split('\'').enumerate();
            let words = quoted.flat_map(|(at, part)| match at % 2 {
                0 => Vec::from_iter(part.split_whitespace()),
                _ => vec![part],
            });
            Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{example}: {error}"));
        }
        let mut pending = Vec::from_iter(Cli::with_examples().get_subcommands().cloned());
        while let Some(mut command) = pending.pop() {
            if !command.is_hide_set() && command.get_name() != "help" {
                let help = command.render_long_help().to_string();
                assert!(
                    help.contains("Example:\n  mortar ") && !help.contains("--key-dir <DIR>"),
                    "{help}"
                );
                pending.extend(command.get_subcommands().cloned());
            }
        }
    }
}
