//! Compatibility with the tools that drive GlusterFS's CLI: its program name, its text and its XML.

pub mod arbiter;
pub mod calls;
pub mod schema;
mod unsupported;
pub mod xml;

pub use unsupported::explain_unsupported;

/// The first line of `gluster --version`. Tools compare it with the oldest release that they
/// support. It names the release whose output Mortar reproduces.
pub const VERSION: &str = "glusterfs 10.3";

/// The wording of text output, selected by the name under which the program is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// GlusterFS's output, with additions for people.
    Mortar,
    /// Only the lines that GlusterFS prints. Notes go to standard error.
    Gluster,
}

impl Dialect {
    /// Returns the output format to use: GlusterFS's if this program was invoked as `gluster`, and
    /// otherwise Mortar's.
    pub fn current() -> Self {
        match is_called("gluster") {
            true => Dialect::Gluster,
            false => Dialect::Mortar,
        }
    }

    /// Appends the line `note` to the report `text` in Mortar's output format. In GlusterFS's
    /// format, prints `note` to standard error instead.
    pub fn add_note(self, text: &mut String, note: &str) {
        match self {
            Dialect::Mortar => text.extend([note, "\n"]),
            Dialect::Gluster => crate::print_status(note.trim()),
        }
    }
}

/// Returns whether this program was invoked under the file name `name`.
pub fn is_called(name: &str) -> bool {
    let called = std::env::args_os().next().unwrap_or_default();
    std::path::Path::new(&called)
        .file_name()
        .is_some_and(|it| it == name)
}
