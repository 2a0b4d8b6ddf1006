//! The runner's command line: libtest's arguments, and three of its own.

use clap::Parser;
use libtest_mimic::Arguments;

#[derive(Parser)]
pub(super) struct Options {
    /// Run only the tests of the changed subjects, and a share of the others in rotation
    #[arg(long, requires = "ignored")]
    pub changed: bool,

    /// Start no more tests after this time, and count those that are left out
    #[arg(long, value_name = "SECONDS")]
    pub budget: Option<u64>,

    /// Print the third-party programs that the tests need, instead of running them
    #[arg(long)]
    pub list_programs: bool,

    #[command(flatten)]
    pub arguments: Arguments,
}
