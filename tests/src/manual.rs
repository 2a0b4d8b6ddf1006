//! Reads the console sessions of the manual, and compares their output with that of real commands.

/// Stands for any text at the end of a line, or as a line of its own for any number of lines.
const ELLIPSIS: &str = "...";

/// One command of a console block, with the output that the page shows for it.
#[derive(Debug, PartialEq)]
pub struct Step<'a> {
    /// The prompt without its `#`: a host, or a range of hosts such as `gfs0[1-3]`.
    pub prompt: &'a str,
    /// The command line.
    pub command: &'a str,
    /// The lines below the command.
    pub output: Vec<&'a str>,
}

/// Returns the commands in all console blocks of `markdown`.
///
/// # Panics
/// If a block does not begin with a prompt.
pub fn steps(markdown: &str) -> Vec<Step<'_>> {
    let blocks = markdown.split("```").skip(1).step_by(2);
    let mut steps = Vec::new();
    for line in blocks
        .filter_map(|it| it.strip_prefix("console\n"))
        .flat_map(str::lines)
    {
        match line.split_once("# ").filter(|it| !it.0.contains(' ')) {
            Some((prompt, command)) => steps.push(Step {
                prompt,
                command,
                output: Vec::new(),
            }),
            None => steps.last_mut().expect("a prompt").output.push(line),
        }
    }
    steps
}

impl Step<'_> {
    /// Returns the hosts that the prompt names.
    pub fn hosts(&self) -> Vec<String> {
        match self.prompt.as_bytes() {
            [stem @ .., b'[', first, b'-', last, b']'] => {
                let stem = &self.prompt[..stem.len()];
                Vec::from_iter((*first..=*last).map(|it| format!("{stem}{}", char::from(it))))
            }
            _ => vec![self.prompt.to_owned()],
        }
    }

    /// Returns whether `actual` has the shape of the page's output. Spacing may differ, and so may
    /// any word with a digit, such as a size, an id or a token.
    pub fn shows(&self, actual: &str) -> bool {
        lines_match(&self.output, &Vec::from_iter(actual.lines()))
    }
}

fn lines_match(expected: &[&str], actual: &[&str]) -> bool {
    match (expected, actual) {
        ([ELLIPSIS, rest @ ..], _) => (0..=actual.len()).any(|it| lines_match(rest, &actual[it..])),
        ([first, rest @ ..], [line, others @ ..]) => {
            let is_alike = match first.strip_suffix(ELLIPSIS) {
                Some(start) => shape(line).starts_with(&shape(start)),
                None => shape(line) == shape(first),
            };
            is_alike && lines_match(rest, others)
        }
        _ => expected.is_empty() && actual.is_empty(),
    }
}

/// Returns the words of `line`, with `None` for each that has a digit.
fn shape(line: &str) -> Vec<Option<&str>> {
    let words = line.split_whitespace();
    Vec::from_iter(words.map(|it| (!it.contains(|it: char| it.is_ascii_digit())).then_some(it)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_and_omissions_may_differ() {
        let steps =
            steps("```console\nh[1-2]# status\nSize:  1.5GB\n...\nok: all ...\nh1# true\n```");
        assert_eq!(steps[0].hosts(), ["h1", "h2"]);
        assert!(steps[0].shows("Size: 20MB\nmore\nok: all is well\n"));
        for other in [
            "Size: none\nok: all",
            "Size: 2\nfailed: all",
            "Size: 2\nok: all\nmore",
            "",
        ] {
            assert!(!steps[0].shows(other), "{other}");
        }
        assert!(steps[1].shows("") && !steps[1].shows("warning"));
    }
}
