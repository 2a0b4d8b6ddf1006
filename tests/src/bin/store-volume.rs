//! Archives a small volume written by this release in `tests/stored`, for later releases to open:
//! `store-volume 0.2.0`. Set `MORTAR_TEST_BIN_DIR` to use the binaries of another release.

use clap::Parser;
use tests::stored;

/// Creates NAME.tar.gz and NAME.manifest in tests/stored. Needs root.
#[derive(Parser)]
struct Arguments {
    /// Release version, such as 0.2.0.
    #[arg(value_name = "NAME")]
    release: String,
}

fn main() {
    let archive = stored::store(&Arguments::parse().release);
    println!("{}", archive.display());
}
