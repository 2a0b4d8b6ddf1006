//! Confirmation prompts: `… (y/n) `.

use std::io::{BufRead, IsTerminal, Write};

use super::Failure;
use super::grammar::Mode;

/// Maximum number of bytes read for one answer.
const ANSWER_BYTES_MAX: u64 = 1024;

/// How confirmation prompts are answered in this invocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prompter {
    /// Assume yes without prompting.
    AssumeYes,
    /// Read the answer from standard input.
    Stdin,
    /// Fail: standard input is not a terminal, and `--mode` was not given.
    Unavailable,
}

impl Prompter {
    /// Selects how prompts are answered from the `--mode` flag. Without the flag, the user is
    /// prompted only if standard input is a terminal.
    pub fn new(mode: Option<Mode>) -> Self {
        match mode {
            Some(Mode::Script) => Prompter::AssumeYes,
            Some(Mode::Interactive) => Prompter::Stdin,
            None if std::io::stdin().is_terminal() => Prompter::Stdin,
            None => Prompter::Unavailable,
        }
    }

    /// Asks the user to confirm `question`, and fails unless the answer is yes. `command` is the
    /// command name that prefixes the error message.
    pub fn confirm(self, command: &str, question: &str) -> Result<(), Failure> {
        match self {
            Prompter::AssumeYes => Ok(()),
            Prompter::Stdin => {
                let mut input = std::io::stdin().lock();
                prompt_yes_no(&mut input, &mut std::io::stderr(), command, question)
            }
            Prompter::Unavailable => Err(Failure(format!(
                "{command}: failed: confirmation is required, but standard input is not a \
                 terminal: add --mode=script to answer yes. The question was: {question}"
            ))),
        }
    }
}

fn prompt_yes_no(
    input: &mut dyn BufRead,
    output: &mut dyn Write,
    command: &str,
    question: &str,
) -> Result<(), Failure> {
    let unanswered = |why: String| Failure(format!("{command}: failed: {why}"));
    loop {
        let mut answer = String::new();
        write!(output, "{question} (y/n) ")
            .and_then(|()| output.flush())
            .and_then(|()| {
                std::io::Read::take(&mut *input, ANSWER_BYTES_MAX).read_line(&mut answer)
            })
            .map_err(|error| unanswered(format!("cannot read the answer: {error}")))?;
        if answer.is_empty() {
            return Err(unanswered(
                "the confirmation prompt was not answered".to_owned(),
            ));
        }
        match answer.trim().to_ascii_lowercase().as_str() {
            "y" | "yes" => return Ok(()),
            "n" | "no" => return Err(unanswered("answered no, nothing was changed".to_owned())),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prompt_with_input(text: &str) -> (Result<(), Failure>, String) {
        let mut output = Vec::new();
        let result = prompt_yes_no(&mut text.as_bytes(), &mut output, "volume stop: v", "Sure?");
        (result, String::from_utf8(output).unwrap())
    }

    #[test]
    fn only_yes_confirms() {
        let (result, printed) = prompt_with_input("y\n");
        assert_eq!((result, printed.as_str()), (Ok(()), "Sure? (y/n) "));
        assert!(prompt_with_input("YES\n").0.is_ok());
        assert!(
            prompt_with_input("n\n")
                .0
                .unwrap_err()
                .0
                .contains("answered no")
        );
        assert!(
            prompt_with_input("")
                .0
                .unwrap_err()
                .0
                .contains("not answered")
        );
        let (result, printed) = prompt_with_input("what\ny\n");
        assert!(result.is_ok());
        assert_eq!(printed.matches("(y/n)").count(), 2);
    }

    #[test]
    fn error_without_a_terminal_suggests_script_mode() {
        let message = Prompter::Unavailable
            .confirm("volume stop: v", "Sure?")
            .unwrap_err()
            .0;
        assert!(message.contains("--mode=script"), "{message}");
        assert!(
            Prompter::new(Some(Mode::Script))
                .confirm("x", "Sure?")
                .is_ok()
        );
    }
}
